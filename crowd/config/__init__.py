"""Parsing and validation of configuration files, reporting all problems at once."""
