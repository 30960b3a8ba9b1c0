"""Validation and normalization of request targets (RFC 9112 section 3.2). No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.http.server.headers import is_unambiguous_host

if TYPE_CHECKING:
    from crowd.http.server.headers import Header

NO_PATH_DETAIL: Final = "The target must be a path, or an http(s) URL without a user name"


def absolute_to_origin_form(target: bytes, headers: list[Header]) -> tuple[bytes, list[Header]]:
    """Convert an absolute-form target to origin form, and move its authority to Host (3.2.2).

    An invalid Host is kept, so that the request is still rejected. Other targets are returned
    unchanged, including URLs without a host or with userinfo (RFC 9110, 4.2.4).
    """
    scheme, mark, rest = target.partition(b"://")
    if not mark or scheme.lower() not in (b"http", b"https"):
        return target, headers
    ends = [end for end in (rest.find(b"/"), rest.find(b"?")) if end >= 0]
    end = min(ends, default=len(rest))
    authority, path = rest[:end], rest[end:]
    if not authority or b"@" in authority:
        return target, headers
    renamed = [
        (name, authority if name.lower() == b"host" and is_unambiguous_host(value) else value)
        for name, value in headers
    ]
    if all(name.lower() != b"host" for name, _ in headers):
        renamed.insert(0, (b"Host", authority))
    return path if path[:1] == b"/" else b"/" + path, renamed


def is_origin_form(target: bytes) -> bool:
    """Return whether `target` has a path, without which it cannot be sent to a consumer."""
    return target[:1] == b"/"
