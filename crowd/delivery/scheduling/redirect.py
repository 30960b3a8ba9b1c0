"""The meaning of a consumer's redirect. No other module interprets a ``Location``.

An application that accepts a form responds with 302 or 303 (Post/Redirect/Get). The same statuses
also redirect to a login page, another host, HTTPS or a proxy's error page, in which case the
request was not processed. Only the operator can tell them apart, with ``on_redirect``. Without
``on_redirect.success``, crowd guesses from those words in the location that are not from the request.

Invariant: a guess never deletes a message that no client saw redirected, and never withholds one
from another consumer. The rules are in docs/reference/delivery-rules.md. For Location, see RFC 9110,
sections 10.2.2 and 15.4, and RFC 3986.
"""

from __future__ import annotations

import re
from contextlib import suppress
from enum import Enum, auto
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urljoin, urlsplit

from crowd.http.client.proxy_headers import has_header
from crowd.http.client.request import to_origin_form
from crowd.model.message_view import MessageView
from crowd.model.redirect_location import (
    NO_LOCATION,
    SUCCESS_REDIRECTS,
    Location,
    label_of,
    matches,
    parse_pattern,
)
from crowd.model.selector import UnreadableBodyError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.settings import RedirectRules
    from crowd.http.client.request import HTTPAddress
    from crowd.model.message import Message

LOGIN_WORDS: Final = (
    "login*", "*login", "log-in", "*logon", "log-on", "*signin", "sign-in", "session/new", "sessions/new", "sso*", "*auth",
    "authenticat*", "authoriz*", "authoris*", "invalid-session*", "expired-session*", "session-expir*", "session-invalid*",
    "session-time*",
)  # fmt: skip
"""Words in a path or query that identify a login page. They match whole words in any case, with
optional trailing digits. ``*`` matches more letters, and ``-`` also matches ``_`` or nothing.
/users/sign_in and /oauth2/start match; /authors, /blog-index and /orders/assorted do not.
"""

ERROR_WORDS: Final = (
    "*error*", "maintenance", "maintain*", "sorry", "unavailable", "offline", "outage", "down", "wartung*",
)  # fmt: skip
"""Words that identify an error page, matched in the same way. A page named after a status, such as
/500.html, is also an error page; /orders/500 is not.
"""

FORM_WORDS: Final = ("new", "edit", "create")
"""Words that identify a form that is shown again, as in /orders/new."""

URL_LENGTH_MAX: Final = 200
"""Maximum displayed length of a redirect target."""

NAME_LENGTH_MAX: Final = 200
"""A longer value in a request is content, and not a name or title that a location could repeat."""

_VALUES_MAX: Final = 1_000
"""Values of a request that are compared with a location: PHP's limit for a form, about 30 ms."""

_SHORT_LENGTHS: Final = frozenset(b"%d" % length for length in range(32))
"""Content-Length of a body such as ``{"status": "ok"}``. A script that loads /login needs more."""

_PORTS: Final = {"http": 80, "https": 443}
_FORMS: Final = (b"application/x-www-form-urlencoded", b"multipart/form-data")
_PAGES: Final = (b"text/html", b"application/xhtml+xml")
_HTMX_REDIRECTS: Final = frozenset({b"hx-redirect", b"hx-location"})
_STATUS_PAGE: Final = re.compile(r"/[45]\d\d(\.[a-z]+)?")
_WORD: Final = re.compile(r"[^\W_]+")


def _compile_word_pattern(globs: Sequence[str]) -> re.Pattern[str]:
    # Without atomic groups, *error* would rescan a long word from each "error" in it.
    either = "|".join(f"(?>{each})" for each in globs).replace("-", "[-_]?").replace("*", "[a-z]*")
    return re.compile(f"(?<![a-z0-9])(?:{either})[0-9]*(?![a-z0-9])")


_LOGIN: Final = _compile_word_pattern(LOGIN_WORDS)
_ERROR: Final = _compile_word_pattern(ERROR_WORDS)
_DOUBTFUL: Final = _compile_word_pattern((*LOGIN_WORDS, *ERROR_WORDS, "fail*", "invalid"))


class RedirectMeaning(Enum):
    """What a redirect says about the write. `crowd.delivery.scheduling.outcome` applies this table.

    | meaning          | without a waiting client    | a waiting client gets it, and the write is |
    |------------------|-----------------------------|--------------------------------------------|
    | SUCCESS          | delivered                   | delivered                                  |
    | FAILURE          | retried                     | rejected                                   |
    | UNLISTED         | dead letter                 | a dead letter                              |
    | PROBABLE_SUCCESS | delivered, and a copy kept  | delivered                                  |
    | PROBABLE_FAILURE | retried, if idempotent      | delivered                                  |
    | LOGIN            | retried                     | rejected; dead if it has other consumers   |
    | LOGIN_AFTER_FORM | dead letter                 | a dead letter                              |

    If the original client may not read the response, a guess keeps the write: as an unconfirmed copy
    for PROBABLE_SUCCESS, and otherwise as a dead letter. Only FAILURE and LOGIN free its key.
    """

    SUCCESS = auto()
    FAILURE = auto()
    """It is in ``on_redirect.failure``, or its status is neither 302 nor 303."""
    UNLISTED = auto()
    PROBABLE_SUCCESS = auto()
    PROBABLE_FAILURE = auto()
    LOGIN = auto()
    LOGIN_AFTER_FORM = auto()
    """The session has ended, and a retry would fail too; or a sign-up worked, and would repeat."""


class Redirect(NamedTuple):
    """A consumer's redirect and its meaning.

    `url` is in visible ASCII and has no query, or is "" if invalid. For `label`, see
    `crowd.model.redirect_location`. Both are private. `reason` is public, and "" for a success.
    """

    meaning: RedirectMeaning
    url: str = ""
    label: str = NO_LOCATION
    reason: str = ""


class _RequestedUrl(NamedTuple):
    """A requested URL, as sent to the consumer or as seen by the producer."""

    scheme: str
    host: str
    target: str


def is_page(status: int, headers: Sequence[tuple[bytes, bytes]]) -> bool:
    """Return whether a response is a 200 that shows an HTML page, or has htmx load one."""
    if status != 200:
        return False
    for name, value in headers:  # one pass, because this runs for most deliveries
        lowered = name.lower()
        if lowered in _HTMX_REDIRECTS or (
            lowered == b"content-type" and value.strip().lower().startswith(_PAGES)
        ):
            return True
    return False


def _is_short_reply(headers: Sequence[tuple[bytes, bytes]]) -> bool:
    """Return whether a response declares a body too short for a page, and has htmx load none."""
    fields = {name.lower(): value.strip() for name, value in headers}
    is_short = fields.get(b"content-length") in _SHORT_LENGTHS
    return is_short and _HTMX_REDIRECTS.isdisjoint(fields)


class RedirectClassifier:
    """Applies one consumer's ``on_redirect``."""

    def __init__(self, rules: RedirectRules, forward_headers: Sequence[str] | None = None) -> None:
        listed = [(each, RedirectMeaning.FAILURE) for each in rules.failure]
        listed += [(each, RedirectMeaning.SUCCESS) for each in rules.success_patterns]
        listed.sort(key=lambda each: each[0].count("*"))  # the most specific wins, then a failure
        self._patterns = [(parse_pattern(text), meaning) for text, meaning in listed]
        self._has_success_patterns = bool(rules.success_patterns)
        self._accepts_pages = NO_LOCATION in rules.success
        self._sends_cookies = forward_headers is None or "cookie" in map(str.lower, forward_headers)

    @property
    def has_patterns(self) -> bool:
        """Whether any location is listed. If not, the meaning of every redirect is guessed."""
        return bool(self._patterns)

    @property
    def doubts_pages(self) -> bool:
        """Whether a write can keep a copy if it gets a page."""
        return not self._accepts_pages

    def classify_page(
        self, message: Message | None, response_headers: Sequence[tuple[bytes, bytes]]
    ) -> Redirect | None:
        """Return the meaning of a response that `is_page`, or None if it confirms the delivery.

        Django, Flask-WTF and Spring show an invalid or expired form again with 200. So a form's page
        is doubtful, unless it is as short as "OK", the form has no session, and success is no redirect.
        Other writes need a session and a second reason, because many APIs label every response as
        HTML, and a webhook may carry a load balancer's cookie.
        """
        if message is None or self._accepts_pages:
            return None
        has_session = self._sends_cookies and has_header(message.headers, b"cookie")
        may_be_page = self._has_success_patterns or not _is_short_reply(response_headers)
        if _has_media_type(message.headers, _FORMS):
            is_doubtful = has_session or may_be_page
        else:
            is_doubtful = has_session and may_be_page
        return Redirect(RedirectMeaning.PROBABLE_SUCCESS) if is_doubtful else None

    def classify(
        self, status: int, location_headers: Sequence[bytes], destination: HTTPAddress,
        request_target: bytes, message: Message | None = None,
    ) -> Redirect:  # fmt: skip
        """`request_target` is the path and query that crowd requested. A batch has no `message`."""
        target = _decode_utf8(request_target)
        try:
            url = _resolve(location_headers, destination, target)
        except _NoLocationError as error:
            meaning, reason = self._without_guess(status, None, message) or _NO_EVIDENCE
            return Redirect(meaning, reason=f"{error}{reason and ', and '}{reason}")
        requested = [_RequestedUrl(destination.scheme, _normalize_host(destination.host), target)]
        requested += () if message is None else _request_urls_from_host_headers(message)
        host = _normalize_host(url.hostname or "")
        same_host = [each for each in requested if each.host == host and url.scheme in _PORTS]

        # A location on the consumer's own host has two spellings. The last is the shorter one.
        spellings = [Location.from_url(url)] if url.scheme in _PORTS and host else []
        if same_host and not _is_https_upgrade(url, same_host):
            spellings.append(spellings[0]._replace(origin=""))
        listed = self._listed_meaning(spellings)
        # The form's own page shows a flash message, which can also report an expired CSRF token.
        if listed is RedirectMeaning.SUCCESS and self.doubts_pages and _leads_back(url, message):
            listed = RedirectMeaning.PROBABLE_SUCCESS
        meaning, reason = self._without_guess(status, listed, message) or _guess(
            url, same_host, message
        )
        # The configured path may contain a token.
        configured = _decode_utf8(destination.prefix + (destination.path or b""))
        label = (
            label_of(spellings[-1], unquote(configured).split("/")) if spellings else NO_LOCATION
        )
        return Redirect(meaning, _url_without_credentials_or_query(url), label, reason)

    def _listed_meaning(self, spellings: Sequence[Location]) -> RedirectMeaning | None:
        for pattern, meaning in self._patterns:
            if any(matches(pattern, each) for each in spellings):
                # /orders/* is meant for /orders/1042, but also matches /orders/new.
                is_doubtful = _doubtful_words(spellings[0]) - _doubtful_words(pattern)
                if is_doubtful and meaning is RedirectMeaning.SUCCESS:
                    return RedirectMeaning.PROBABLE_SUCCESS
                return meaning
        return None

    def _without_guess(
        self, status: int, listed: RedirectMeaning | None, message: Message | None
    ) -> tuple[RedirectMeaning, str] | None:
        if status not in SUCCESS_REDIRECTS:
            return RedirectMeaning.FAILURE, "only a 302 or 303 indicates success"
        if listed is RedirectMeaning.FAILURE:
            return listed, "its location is in `on_redirect.failure`"
        if message is None:  # one location cannot confirm several messages
            return None
        if listed is not None:
            return listed, ""
        if not self._has_success_patterns:
            return None
        return RedirectMeaning.UNLISTED, "its location is not in `on_redirect.success`"


_NO_EVIDENCE: Final = RedirectMeaning.PROBABLE_FAILURE, ""


class _NoLocationError(Exception):
    """A redirect has no usable location. The text says why."""


def _resolve(
    location_headers: Sequence[bytes], destination: HTTPAddress, target: str
) -> SplitResult:
    targets = {_decode_utf8(location).strip() for location in location_headers} - {""}
    if len(targets) != 1:
        raise _NoLocationError(
            "it has several Location headers" if targets else "it has no Location header"
        )
    base = f"{destination.scheme}://{_decode_utf8(destination.authority)}{target}"
    try:
        url = urlsplit(urljoin(base, targets.pop().replace("\\", "/")))  # as browsers read it
        _ = url.port  # validates it
    except ValueError:
        raise _NoLocationError("its Location is not a valid URL") from None
    return url


def _leads_back(url: SplitResult, message: Message | None) -> bool:
    """Return whether `url` has the path of the request's Referer, and adds no query or fragment."""
    if message is None or url.fragment:
        return False
    for name, value in message.headers:
        if name.lower() == b"referer":
            with suppress(ValueError):
                page = urlsplit(_decode_utf8(value).strip())
                return _has_same_path_and_query(url, f"{page.path}?{page.query}")
    return False


def _doubtful_words(location: Location) -> set[str]:
    """Return the words in a location that suggest a login page, an error page or a form."""
    parts = [
        each.lower()
        for each in (*location.segments, *chain(*location.parameters), location.fragment)
    ]
    words = set(_DOUBTFUL.findall("/".join(parts)))
    for part in parts:
        name, dot, _ = part.partition(".")
        if name in FORM_WORDS or (dot and _STATUS_PAGE.fullmatch(f"/{part}")):
            words.add(name)
    return words


def _guess(
    url: SplitResult, same_host: Sequence[_RequestedUrl], message: Message | None
) -> tuple[RedirectMeaning, str]:
    is_form = message is not None and _has_media_type(message.headers, _FORMS)
    path, query = unquote(url.path).lower(), unquote(url.query).lower()
    if message is not None and same_host and _names_login_or_error(path, query):
        own_path, query = _without_echoes(url, message)
        # With any other sign of failure the path counts: a retry cannot help /login?error.
        if not _names_login_or_error(own_path, query):
            path = own_path
    if _LOGIN.search(path):
        meaning = RedirectMeaning.LOGIN_AFTER_FORM if is_form else RedirectMeaning.LOGIN
        return meaning, "the redirect leads to a login page"
    if not is_form:
        return RedirectMeaning.PROBABLE_FAILURE, "the request is not an HTML form post"
    if _LOGIN.search(query):
        return RedirectMeaning.LOGIN_AFTER_FORM, "the redirect's query mentions a login"
    if same_host and _names_login_or_error(path, query):
        return RedirectMeaning.PROBABLE_FAILURE, "the redirect leads to an error page"
    reason = _sign_of_failure(url, same_host)
    return RedirectMeaning.PROBABLE_FAILURE if reason else RedirectMeaning.PROBABLE_SUCCESS, reason


def _names_login_or_error(path: str, query: str) -> bool:
    page = f"{path}?{query}"
    return bool(_LOGIN.search(page) or _ERROR.search(page) or _STATUS_PAGE.fullmatch(path))


def _without_echoes(url: SplitResult, message: Message) -> tuple[str, str]:
    """Return a location's path and query in lower case, without the request's doubtful words.

    A wiki redirects a saved page to /doku.php?id=error_codes, which says nothing about the result.
    """
    request_path, _, request_query = _decode_utf8(to_origin_form(message.target)).partition("?")
    request_path, path = unquote(request_path).lower(), unquote(url.path).lower()
    sent = _parameters(request_query)
    # A field such as error_url names the page for a failure, so a redirect to it is evidence.
    fields = islice(chain(sent, _form_fields(message)), _VALUES_MAX)
    values = (value for name, value in fields if not _DOUBTFUL.search(name[:NAME_LENGTH_MAX]))
    echoes = _Echoes([*request_path.split("/")[:_VALUES_MAX], *values])
    received = _parameters(url.query)
    added = set(received).difference(sent)
    query = "&".join(f"{name}={echoes.remove_from(value)}" for name, value in sorted(added))
    # /login?next=/wiki/login interrupts the request, so its path is the application's own.
    is_detour = path != request_path and any(
        value.partition("?")[0].endswith(request_path) for _, value in added
    )
    return path if is_detour else echoes.remove_from(path), query


def _parameters(query: str) -> list[tuple[str, str]]:
    pairs = parse_qsl(query, keep_blank_values=True)
    return [(name.lower(), value.lower()) for name, value in pairs]


def _form_fields(message: Message) -> Iterator[tuple[str, str]]:
    """Yield a form's text fields in lower case. An unreadable form has none."""
    # The words are ASCII, so any character set that decodes every byte will do.
    view = MessageView(message.target, message.headers, message.body, default_charset="latin1")
    with suppress(UnreadableBodyError):
        for name, values in view.form_fields().items():
            yield from ((name.lower(), each.lower()) for each in values)


class _Echoes:
    """The doubtful words in a request's values, which a location may repeat.

    A word of a name, such as ``server:maintenance``, is an echo anywhere. A word of a phrase is one
    only together with another of its words: "Closed for maintenance" explains
    /news/closed-for-maintenance, but not /maintenance.
    """

    def __init__(self, values: Sequence[str]) -> None:
        self._names: set[str] = set()
        self._phrases: dict[str, set[str]] = {}
        for value in values:
            if len(value) > NAME_LENGTH_MAX:
                continue
            self._names.add(value)
            words = _WORD.findall(value)
            for found in _DOUBTFUL.findall("-".join(value.split())):
                if len(value.split()) == 1:
                    self._names.add(_letters(found))
                else:
                    self._phrases.setdefault(_letters(found), set()).update(words)

    def remove_from(self, text: str) -> str:
        if _STATUS_PAGE.fullmatch(text) and text[1:] in self._names:
            return ""
        words = set(_WORD.findall(text))

        def is_echo(found: str) -> bool:
            shared = words.intersection(self._phrases.get(_letters(found), ()))
            return _letters(found) in self._names or bool(shared.difference(_WORD.findall(found)))

        echoed = set(filter(is_echo, set(_DOUBTFUL.findall(text))))
        return _DOUBTFUL.sub(lambda found: "*" if found[0] in echoed else found[0], text)


def _letters(word: str) -> str:
    """Return the common spelling of ``sign_in``, ``sign-in`` and ``signin``."""
    return "".join(_WORD.findall(word))


def _sign_of_failure(url: SplitResult, same_host: Sequence[_RequestedUrl]) -> str:
    """Return why a form was probably not processed, whatever the words in `url`, or ""."""
    if not same_host:
        return "the redirect leads to another host"
    # A server normalizes the URL this way before the application sees the request.
    if any(url.path == each.target.partition("?")[0] + "/" for each in same_host):
        return "the redirect leads to the same URL with a trailing slash"
    if _is_https_upgrade(url, same_host):
        return "the redirect leads to the same URL over HTTPS"
    return ""


def _is_https_upgrade(url: SplitResult, same_host: Sequence[_RequestedUrl]) -> bool:
    """Return whether a proxy enforces TLS, which it does before the application sees the request."""
    return url.scheme == "https" and any(
        each.scheme == "http" and _has_same_path_and_query(url, each.target) for each in same_host
    )


def _has_media_type(headers: Sequence[tuple[bytes, bytes]], wanted: tuple[bytes, ...]) -> bool:
    types = [value for name, value in headers if name.lower() == b"content-type"]
    return any(value.strip().lower().startswith(wanted) for value in types)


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
    """Format a URL without user, query and fragment."""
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
