"""Classification of a consumer's redirects as success or failure.

An application that accepts a form responds with 302 or 303 (Post/Redirect/Get). The same statuses
also redirect to a login page, another host, HTTPS or a proxy's error page, in which case the
request was not processed. The rules are in docs/reference/delivery-rules.md. For Location, see
RFC 9110, sections 10.2.2 and 15.4, and RFC 3986.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import SplitResult, quote, unquote, urljoin, urlsplit

from crowd.http.client.request import to_origin_form

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.http.client.request import HTTPAddress
    from crowd.model.message import Message

LOGIN_WORDS: Final = (
    "login*", "*login", "log-in", "*logon", "log-on", "*signin", "sign-in", "session/new", "sessions/new", "sso*", "*auth",
    "authenticat*", "authoriz*", "authoris*",
)  # fmt: skip
"""Words in a path or query that identify a login page. They match whole words in any case, with
optional trailing digits. ``*`` matches more letters, and ``-`` also matches ``_``. /users/sign_in
and /oauth2/start match; /authors, /blog-index and /orders/assorted do not.
"""

ERROR_WORDS: Final = (
    "*error*", "maintenance", "maintain*", "sorry", "unavailable", "offline", "outage", "down", "wartung*",
)  # fmt: skip
"""Words that identify an error page, matched in the same way. A page named after a status, such as
/500.html, is also an error page; /orders/500 is not.
"""

URL_LENGTH_MAX: Final = 200
"""Maximum displayed length of a redirect target."""

_DONE: Final = frozenset({302, 303})
_PORTS: Final = {"http": 80, "https": 443}
_FORMS: Final = (b"application/x-www-form-urlencoded", b"multipart/form-data")
_STATUS_PAGE: Final = re.compile(r"/[45]\d\d(\.[a-z]+)?")


def _compile_word_pattern(words: Sequence[str]) -> re.Pattern[str]:
    either = "|".join(words).replace("-", "[-_]").replace("*", "[a-z]*")
    return re.compile(f"(?<![a-z0-9])(?:{either})[0-9]*(?![a-z0-9])")


_LOGIN: Final = _compile_word_pattern(LOGIN_WORDS)
_ERROR: Final = _compile_word_pattern(ERROR_WORDS)


class Redirect(NamedTuple):
    """A consumer's redirect response, classified as a successful or failed delivery.

    `redirect_target` is its URL in visible ASCII, or "" if invalid. `failure_reason` is "" for a
    success.
    """

    redirect_target: str
    failure_reason: str


class _RequestedUrl(NamedTuple):
    """A requested URL, as sent to the consumer or as seen by the producer."""

    scheme: str
    host: str
    target: str


def classify_redirect(
    status: int, location_headers: Sequence[bytes], destination: HTTPAddress, request_target: bytes,
    message: Message | None = None,
) -> Redirect:  # fmt: skip
    """Decide whether a consumer's redirect means that it processed the request.

    `request_target` is the path and query that crowd requested. `message` is None for a batch.
    """
    targets = {_decode_utf8(location).strip() for location in location_headers} - {""}
    if len(targets) != 1:
        return Redirect(
            "", "it has several Location headers" if targets else "it has no Location header"
        )
    target = _decode_utf8(request_target)
    base = f"{destination.scheme}://{_decode_utf8(destination.authority)}{target}"
    try:
        location = urlsplit(urljoin(base, targets.pop().replace("\\", "/")))  # as browsers read it
        url = _url_without_credentials_or_query(location)
    except ValueError:
        return Redirect("", "its Location is not a valid URL")
    if status not in _DONE:
        return Redirect(url, "only a 302 or 303 indicates success")
    if message is None or not _is_form_post(message):
        return Redirect(url, "the request is not an HTML form post")
    request_urls = [_RequestedUrl(destination.scheme, _normalize_host(destination.host), target)]
    request_urls += _request_urls_from_host_headers(message)
    return Redirect(url, _redirect_failure_reason(location, request_urls))


def is_login_page(url: str) -> bool:
    path = url.partition("://")[2].partition("/")[2]
    return _LOGIN.search(unquote(path).lower()) is not None


def _redirect_failure_reason(location: SplitResult, request_urls: Sequence[_RequestedUrl]) -> str:
    """Return why a redirect to `location` is not a success, or "" if it is.

    Ports are ignored, because the producer, a proxy and the application may each see a different
    one.
    """
    same_host = [
        url for url in request_urls if url.host == _normalize_host(location.hostname or "")
    ]
    if location.scheme not in _PORTS or not same_host:
        return "the redirect leads to another host"
    page = unquote(f"{location.path}?{location.query}").lower()
    if _LOGIN.search(page):
        return "the redirect leads to a login page"
    if _ERROR.search(page) or _STATUS_PAGE.fullmatch(location.path.lower()):
        return "the redirect leads to an error page"
    # A server normalizes the URL this way before the application sees the request.
    if any(location.path == url.target.partition("?")[0] + "/" for url in same_host):
        return "the redirect leads to the same URL with a trailing slash"
    # A proxy enforces TLS this way before the application sees the request.
    if location.scheme == "https" and any(
        url.scheme == "http" and _has_same_path_and_query(location, url.target) for url in same_host
    ):
        return "the redirect leads to the same URL over HTTPS"
    return ""


def _is_form_post(message: Message) -> bool:
    types = [value for name, value in message.headers if name.lower() == b"content-type"]
    return any(value.strip().lower().startswith(_FORMS) for value in types)


def _has_same_path_and_query(location: SplitResult, target: str) -> bool:
    path, _, query = target.partition("?")
    return location.path == path and location.query in {"", query}


def _request_urls_from_host_headers(message: Message) -> Iterator[_RequestedUrl]:
    """Yield the request's URL under each host name in its Host and X-Forwarded-Host headers."""
    scheme, hosts = message.scheme, []
    for name, value in message.headers:
        lowered = name.lower()
        if lowered == b"x-forwarded-proto":
            scheme = value
        elif lowered in {b"host", b"x-forwarded-host"}:
            hosts += _decode_utf8(value).split(",")
    for host in hosts:
        try:
            name_only = urlsplit(f"//{host.strip()}").hostname
        except ValueError:
            continue
        if name_only:
            yield _RequestedUrl(
                _decode_utf8(scheme).lower(),
                _normalize_host(name_only),
                _decode_utf8(to_origin_form(message.target)),
            )


def _url_without_credentials_or_query(location: SplitResult) -> str:
    """Format a URL without user, query and fragment; raise ValueError if it is invalid."""
    host, port = location.hostname or "", location.port
    if location.scheme not in _PORTS or not host:
        return f"{location.scheme}:"
    host = f"[{host}]" if ":" in host else host
    at = "" if port in {None, _PORTS[location.scheme]} else f":{port}"
    path = quote(location.path, safe="/%:@!$&'()*+,;=~")
    return f"{location.scheme}://{quote(host, safe='[]:%')}{at}{path or '/'}"[:URL_LENGTH_MAX]


def _normalize_host(host: str) -> str:
    return host.lower().removesuffix(".")


def _decode_utf8(value: bytes) -> str:
    return value.decode("utf-8", "replace")
