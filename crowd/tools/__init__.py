"""Implementations of the `crowd` subcommands, and the helpers that they share."""
