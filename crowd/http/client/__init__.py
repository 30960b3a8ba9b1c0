"""HTTP client for consumers and upstreams: connection pool, timeouts and TLS."""
