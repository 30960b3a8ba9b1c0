"""Redirect locations: the patterns of ``on_redirect``, and the label that dead letters store. Pure.

A ``Location`` often contains an order number, a session or an address. Its *label* has ``*`` in
their place, so that it can be stored, counted and selected:

    /orders/1042/thanks;jsessionid=A1?email=a%40b.example&new   ->   /orders/*/thanks?email=*&new

A label can still contain a plain word from a message, so only the holder of the admin token sees it.

Invariant: a label is visible ASCII without quotes. Unless it was truncated, it is also a pattern
that matches the location.
"""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote, unquote, unquote_plus, urlsplit

from crowd.model.header_classes import CREDENTIAL_PARAMETER_PATTERN

if TYPE_CHECKING:
    from collections.abc import Collection
    from urllib.parse import SplitResult

LENGTH_MAX: Final = 200
"""Maximum length of a label or a pattern."""

NO_LOCATION: Final = "none"
"""The label of a response without exactly one valid HTTP location."""

SUCCESS_REDIRECTS: Final = frozenset({302, 303})
"""The only redirects whose location can mean that a request was processed."""

LABELED_STATUSES: Final = frozenset({200, *range(300, 400)})
"""Statuses that can have a label: redirects, and a page where a redirect was expected."""

_WORDS: Final = re.compile(r"(?:[^\W\d_]{1,20}|[A-Za-z][0-9])(?:[-_.][^\W\d_]{1,20}){0,5}")
"""Text that is probably part of a page's name, such as ``session-expired.html`` or ``v2``."""

_RANDOM_CASE: Final = re.compile(r"[a-z][A-Z]{2}|[A-Z]{2}[a-z][A-Z]|(?:[A-Z][a-z]){3}[A-Z]")
_CREDENTIAL: Final = re.compile(CREDENTIAL_PARAMETER_PATTERN, re.IGNORECASE)
_PATTERN: Final = re.compile(r"(https?://[^/?#@\s]+)?/(?!/)[^;\s]*")
_LABEL_IN_DETAIL: Final = re.compile(r"redirect to ([!-~]+?)(?:: |$)")


class Location(NamedTuple):
    """A decoded location or pattern. `origin` is "" for the consumer's own host.

    It has no port, because the producer, a proxy and the application may each see a different one.
    """

    origin: str
    segments: tuple[str, ...]
    parameters: tuple[tuple[str, str], ...]
    fragment: str

    @classmethod
    def from_url(cls, url: SplitResult) -> Location:
        """Drop the user, and path parameters such as ``;jsessionid=``."""
        host = (url.hostname or "").removesuffix(".")
        origin = host and f"{url.scheme}://{f'[{host}]' if ':' in host else host}"
        segments = (unquote(each.partition(";")[0]) for each in url.path.split("/")[1:] or [""])
        pairs = (each.partition("=") for each in url.query.split("&") if each)
        parameters = {(unquote_plus(name), unquote_plus(value)) for name, _, value in pairs}
        return cls(origin, tuple(segments), tuple(sorted(parameters)), unquote(url.fragment))


def parse_pattern(text: str) -> Location:
    """Parse an item of ``on_redirect``. Raises ValueError."""
    if len(text) > LENGTH_MAX or not text.isprintable() or not _PATTERN.fullmatch(text):
        raise ValueError(text)
    pattern = Location.from_url(urlsplit(text))
    if any("**" in each for each in pattern.segments[:-1]) or (
        text[0] != "/" and not pattern.origin
    ):
        raise ValueError(text)
    return pattern


def matches(pattern: Location, location: Location) -> bool:
    """Return whether `location` has the pattern's origin, path, parameters and fragment."""
    wanted, found = pattern.segments, location.segments
    if wanted[-1] == "**" and len(found) >= len(wanted):
        wanted, found = wanted[:-1], found[: len(wanted) - 1]
    if len(wanted) != len(found) or not _matches_text(pattern.origin, location.origin):
        return False
    # A parameter named `*` allows any others and any fragment, and requires none.
    required = [each for each in pattern.parameters if each[0] != "*"]
    allows_others = len(required) < len(pattern.parameters)
    allows_fragment = allows_others and not pattern.fragment
    return (
        (allows_fragment or _matches_text(pattern.fragment, location.fragment))
        and all(map(_matches_text, wanted, found, strict=False))
        and all(
            any(_matches_parameter(one, each) for each in location.parameters) for one in required
        )
        and (
            allows_others
            or all(
                any(_matches_parameter(one, each) for one in required)
                for each in location.parameters
            )
        )
    )


def _matches_parameter(pattern: tuple[str, str], parameter: tuple[str, str]) -> bool:
    return pattern[0] == parameter[0] and (
        pattern[1] == "*" or _matches_text(pattern[1], parameter[1])
    )


def _matches_text(pattern: str, text: str) -> bool:
    """Match with ``*`` as the only wildcard. It needs some text: /orders/* is not /orders/."""
    if "*" not in pattern or not text:
        return pattern == text
    return fnmatchcase(text, re.sub(r"[\[?]", r"[\g<0>]", pattern))  # in linear time


def label_of(location: Location, secrets: Collection[str] = ()) -> str:
    """Return a location's label. A segment or value that is one of `secrets` is masked too."""

    def mask(text: str) -> str:
        is_plain = _WORDS.fullmatch(text) and not _RANDOM_CASE.search(text) and text not in secrets
        return quote(text) if is_plain or not text else "*"

    def mask_value(text: str) -> str:
        if text in {"0", "1"}:  # a flag, as in ?success=0
            return text
        # A front controller names the page in a value, as in ?route=checkout/success. Other text
        # with slashes, such as Base64, is masked completely.
        parts = text.split("/")
        is_path = all(mask(each) != "*" or each.isdecimal() for each in parts)
        return "/".join(map(mask, parts)) if is_path and text not in secrets else "*"

    def mask_parameter(name: str, value: str) -> str:
        # Applications mark their own parameters with a prefix, as in @error_message or _task.
        if mask(name.lstrip("@_")) in {"", "*"} or name in secrets:
            return "*"
        shown = quote(name, safe="@")
        if not value:
            return shown
        return f"{shown}={'*' if _CREDENTIAL.search(name) else mask_value(value)}"

    query = "&".join(sorted({mask_parameter(*each) for each in location.parameters}))
    path = "/".join(map(mask, location.segments))
    fragment = location.fragment and f"#{mask_value(location.fragment)}"
    origin = quote(location.origin, safe=":/[]")
    return f"{origin}/{path}{query and '?'}{query}{fragment}"[:LENGTH_MAX]


def format_detail(label: str, text: str) -> str:
    """Return a dead letter's error text. Logs contain it, so the wording must not change."""
    return f"redirect to {label}: {text}" if text else f"redirect to {label}"


def label_in_detail(status: int, detail: str) -> str:
    """Return the label in a dead letter's error text, or "" if it has none."""
    found = _LABEL_IN_DETAIL.match(detail) if status in LABELED_STATUSES else None
    return found[1] if found else ""
