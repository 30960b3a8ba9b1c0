"""Delivery scheduling without I/O: response classification, ordering and retries."""
