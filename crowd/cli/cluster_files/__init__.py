"""Generates a cluster's configuration files and certificates, for `crowd init` and local clusters.

Existing files are never overwritten, except that renewal replaces certificates and keys, and a new
node is appended to a shared file.
"""
