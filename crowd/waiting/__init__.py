"""Clients that wait for a consumer's response to their write."""
