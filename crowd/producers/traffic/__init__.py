"""Accounting of responses to producers: counters, rejected requests and the access log."""
