"""Senders for message queues and database tables, one per destination type."""
