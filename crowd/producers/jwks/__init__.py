"""The signing keys of JWT issuers: fetching them, and caching them in memory and on disk."""
