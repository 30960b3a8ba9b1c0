"""Delivery of accepted messages to consumers; see docs/internals/delivery.md."""
