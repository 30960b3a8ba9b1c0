"""HTTP server for producers: connections, request parsing, responses and resource limits."""
