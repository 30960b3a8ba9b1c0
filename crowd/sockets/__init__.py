"""Shared socket utilities: TLS material, file descriptor limits, DNS and error text."""
