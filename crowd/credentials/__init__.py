"""Secrets, signing keys and authentication headers, for both producers and delivery."""
