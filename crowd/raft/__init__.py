"""Raft consensus on pysyncobj: elections, replication, membership and linearizable reads."""
