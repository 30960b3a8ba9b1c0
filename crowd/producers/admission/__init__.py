"""Admission checks of a route: authentication, CORS, validation and rate limits. No I/O."""
