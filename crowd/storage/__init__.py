"""Durable state of a node: the journal, checkpoints and the dead-letter store."""
