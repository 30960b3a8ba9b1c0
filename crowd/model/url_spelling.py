"""One spelling for the URLs that probably reach the same server. No I/O.

Use it only to wait, to refuse or to keep keys apart. A virtual host can tell ``localhost`` from
``127.0.0.1``, so whatever drops or exposes a message compares URLs as they are written.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from crowd.model.definition import CONSUMERS_MAX, url_origin

_DEFAULT_PORT: Final = re.compile(r"(?<=^http://)(.*):80$|(?<=^https://)(.*):443$")
_LOOPBACK: Final = re.compile(r"(?<=://)(?:127\.0\.0\.1|\[::1\])(?=:|$)")


def normalized_origin(url: str) -> str:
    origin = _DEFAULT_PORT.sub(r"\1\2", url_origin(url).lower())
    return _LOOPBACK.sub("localhost", origin)


@lru_cache(4 * CONSUMERS_MAX)  # consumers are compared in pairs
def normalized_url(url: str) -> str:
    return normalized_origin(url) + url.removeprefix(url_origin(url)).rstrip("/")
