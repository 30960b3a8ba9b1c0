"""The scheme of a URL, which is case-insensitive (RFC 3986, 3.1).

URLs are stored as they are written, so compare `scheme_of`, never the start of a URL.
"""

from __future__ import annotations


def scheme_of(url: str) -> str:
    """Return the scheme in lowercase, or "" if there is none."""
    scheme, colon, _ = url.partition(":")
    return scheme.lower() if colon else ""


def is_http_url(url: str) -> bool:
    return scheme_of(url) in {"http", "https"}
