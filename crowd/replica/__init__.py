"""One cluster member: the engine that connects Raft, storage and the ledger, and its proposals."""
