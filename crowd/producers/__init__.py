"""Ingress: routing, turning requests into messages, and responding to producers."""
