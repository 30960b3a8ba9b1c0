"""Raft consensus: the engine around pysyncobj, its storage, and the peer transport."""
