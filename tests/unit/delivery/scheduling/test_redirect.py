"""Redirect classification: which redirects count as delivered, and the reason for the rest."""

from __future__ import annotations

from pathlib import Path
from time import process_time
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.config.settings import RedirectRules
from crowd.delivery.scheduling.redirect import (
    ERROR_WORDS,
    LOGIN_WORDS,
    URL_LENGTH_MAX,
    RedirectClassifier,
    RedirectMeaning,
    is_page,
)
from crowd.http.client.request import parse_destination
from crowd.model.message import Message

FORM = "application/x-www-form-urlencoded"
API = parse_destination("http://10.0.0.5:8080/app", None)


def message(target=b"/order?n=1", scheme=b"https", body=b"", **fields):
    """Return a producer's request to https://shop.example."""
    headers = {"Host": "shop.example", "Content_Type": FORM, **fields}
    pairs = tuple((k.replace("_", "-").encode(), v.encode()) for k, v in headers.items())
    return Message(b"POST", target, pairs, body, 1, b"192.0.2.1", scheme)


class Guess(NamedTuple):
    url: str
    failure_reason: str


def classify_redirect(*arguments):
    found = RedirectClassifier(RedirectRules()).classify(*arguments)
    assert (found.meaning is RedirectMeaning.PROBABLE_SUCCESS) == (not found.reason)
    return Guess(found.url, found.reason)


def read(location, status=303, asked=None, destination=API):
    asked = asked or message()
    locations = [location] if isinstance(location, bytes) else location
    return classify_redirect(
        status, locations, destination, destination.prefix + asked.target, asked
    )


@pytest.mark.parametrize(
    ("location", "leads_to"),
    [
        (b"/thanks", "http://10.0.0.5:8080/thanks"),
        (b"thanks?order=17#top", "http://10.0.0.5:8080/app/thanks"),
        (b"../x/./y", "http://10.0.0.5:8080/x/y"),
        (b"?sent=1", "http://10.0.0.5:8080/app/order"),
        (b"/app/order?n=1", "http://10.0.0.5:8080/app/order"),  # the request's own path
        (b"http://10.0.0.5:8080/thanks", "http://10.0.0.5:8080/thanks"),
        (b"http://10.0.0.5/", "http://10.0.0.5/"),
        (b"http://10.0.0.5:3000/", "http://10.0.0.5:3000/"),  # any port
        (b"https://10.0.0.5:443", "https://10.0.0.5/"),
        (b"//10.0.0.5/thanks", "http://10.0.0.5/thanks"),
        (b"https://shop.example/thanks", "https://shop.example/thanks"),
        # the producer's original URL
        (b"https://shop.example/order", "https://shop.example/order"),
        (b"HTTP://Shop.Example.:80/thanks", "http://shop.example./thanks"),
        (b"https://me:secret@shop.example/thanks", "https://shop.example/thanks"),
        ("/danke-schön".encode(), "http://10.0.0.5:8080/danke-sch%C3%B6n"),
        (b"/danke-sch\xf6n", "http://10.0.0.5:8080/danke-sch%EF%BF%BDn"),
        (b" /thanks ", "http://10.0.0.5:8080/thanks"),
        ([b"/thanks", b"/thanks"], "http://10.0.0.5:8080/thanks"),
        (b"/a b\x1b[2J", "http://10.0.0.5:8080/a%20b%1B%5B2J"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("status", [302, 303])
def test_redirect_to_own_page_counts_as_delivered(location, leads_to, status):
    """Post/Redirect/Get, however the application spells its own address."""
    assert read(location, status) == (leads_to, "")


@pytest.mark.parametrize(
    ("location", "leads_to", "failure_reason"),
    [
        (b"https://elsewhere.example/thanks", "https://elsewhere.example/thanks", "another host"),
        (b"//elsewhere.example/x", "http://elsewhere.example/x", "another host"),
        (b"/\\elsewhere.example/x", "http://elsewhere.example/x", "another host"),
        (b"https://www.shop.example/", "https://www.shop.example/", "another host"),
        (b"https://10.0.0.5@elsewhere.example/", "https://elsewhere.example/", "another host"),
        (b"myapp://shop.example/done", "myapp:", "another host"),
        (b"mailto:boss@shop.example", "mailto:", "another host"),
        (b"/login?next=/order", "http://10.0.0.5:8080/login", "a login page"),
        (b"/sorry.html", "http://10.0.0.5:8080/sorry.html", "an error page"),
        (b"/app/order/", "http://10.0.0.5:8080/app/order/", "a trailing slash"),
        (b"https://shop.example/order/?n=1", "https://shop.example/order/", "a trailing slash"),
        (b"https://10.0.0.5/app/order?n=1", "https://10.0.0.5/app/order", "over HTTPS"),
        (b"https://10.0.0.5/app/order", "https://10.0.0.5/app/order", "over HTTPS"),
        ([], "", "no Location header"),
        (b"", "", "no Location header"),
        ([b"/a", b"/b"], "", "several Location headers"),
        (b"http://[::1/x", "", "not a valid URL"),
        (b"http://shop.example:port/x", "", "not a valid URL"),
    ],
)
def test_other_location_is_not_delivered_and_gives_a_reason(location, leads_to, failure_reason):
    found = read(location, 302)
    assert found.url == leads_to
    assert failure_reason in found.failure_reason


@pytest.mark.parametrize("status", [300, 301, 305, 307, 308])
def test_only_302_and_303_can_count_as_delivered(status):
    """301 means that the URL is wrong; 307 and 308 ask for the request to be sent elsewhere."""
    found = read(b"/thanks", status)
    assert found.url == "http://10.0.0.5:8080/thanks"
    assert "302 or 303" in found.failure_reason


@pytest.mark.parametrize(
    "place",
    [
        b"/login", b"/wp-login.php?redirect_to=%2F", b"/users/sign_in", b"/accounts/login/?next=/order",
        b"/Account/Login?ReturnUrl=%2Forder", b"/user-login", b"/userlogin", b"/loginform", b"/log-in",
        b"/signin", b"/sign-in", b"/SignIn", b"/sso/start", b"/sso", b"/saml2/SSOService.php", b"/auth/realms/x",
        b"/oauth2/start", b"/oauth/authorize", b"/authenticate", b"/?auth=1", b"/?error=1&login", b"/%6Cogin",
        b"/?next=%2Fauth", b"/auth0", b"/api/auth.php", b"/session/new", b"/sessions/new", b"/Account/LogOn",
        b"/invalidSession", b"/session-expired", b"/session_timeout.jsp",
    ],
)  # fmt: skip
def test_login_pages_are_detected(place):
    assert "login" in read(place).failure_reason


@pytest.mark.parametrize(
    "place",
    [
        b"/authors", b"/authors/17", b"/author", b"/authority", b"/authentic-pizza", b"/blog/inventory",
        b"/blog-index", b"/bloginfo", b"/log-index", b"/orders/assorted", b"/espresso", b"/lasso", b"/signing/done",
        b"/design-inspiration", b"/catalog-in-stock", b"/thanks?ref=blogindex", b"/plugin", b"/logging",
        b"/thanks?token=eyJhbGciOiJIUzI1NiJ9.x9sso4k",
    ],
)  # fmt: skip
def test_paths_resembling_login_pages_are_not_flagged(place):
    """A false positive would submit the order twice."""
    assert read(place).failure_reason == ""


@pytest.mark.parametrize(
    "place",
    [
        b"/500.html", b"/503", b"/404.php", b"/error/17", b"/Error?aspxerrorpath=/orders", b"/maintenance",
        b"/maintenance.html", b"/sorry", b"/contact?error=email", b"/status/unavailable", b"/Wartungsarbeiten",
    ],
)  # fmt: skip
def test_error_pages_are_detected(place):
    """Proxies redirect there during an outage; counting that as delivered loses messages."""
    assert "error" in read(place).failure_reason


@pytest.mark.parametrize(
    "place", [b"/orders/500", b"/thanks?order=503", b"/downloads/thanks", b"/"]
)
def test_paths_resembling_error_pages_are_not_flagged(place):
    assert read(place).failure_reason == ""


@pytest.mark.parametrize(
    ("kind", "is_done"),
    [
        ("multipart/form-data; boundary=x", True), (FORM.upper(), True), ("application/json", False),
        ("text/plain", False), ("", False),
    ],
)  # fmt: skip
def test_redirect_counts_as_delivered_only_for_form_posts(kind, is_done):
    """A redirect of a JSON request comes from a proxy or a wrong URL."""
    assert (read(b"/thanks", asked=message(Content_Type=kind)).failure_reason == "") == is_done


@pytest.mark.parametrize("words", [LOGIN_WORDS, ERROR_WORDS])
def test_login_and_error_keywords_are_documented(words):
    page = (Path(__file__).parents[4] / "docs/reference/delivery-rules.md").read_text("utf-8")
    assert " ".join(f"`{word}`" for word in words) in page.splitlines()


@pytest.mark.parametrize(
    "fields",
    [
        {"X_Forwarded_Host": "shop.example"},
        {"X_Forwarded_Host": "shop.example:8443, inner"},
        {"X_Forwarded_Host": "[::1, SHOP.example"},
    ],
)
def test_x_forwarded_host_counts_as_own_host(fields):
    """A load balancer in front of crowd may have rewritten Host."""
    asked = message(Host="crowd.internal", **fields)
    assert read(b"https://shop.example/thanks", asked=asked).failure_reason == ""


def test_https_upgrade_is_detected_only_for_http_requests():
    place = b"https://shop.example/order"
    assert read(place, asked=message(scheme=b"http")).failure_reason
    assert not read(place, asked=message(scheme=b"http", X_Forwarded_Proto="https")).failure_reason


def test_ipv6_locations_are_resolved():
    api = parse_destination("http://[::1]:8080", None)
    assert read(b"http://[::1]/x", destination=api) == ("http://[::1]/x", "")
    assert read(b"x", destination=api) == ("http://[::1]:8080/x", "")


def test_redirect_of_a_batch_is_not_delivered():
    assert (
        "not an HTML form post" in classify_redirect(303, [b"/thanks"], API, b"/app").failure_reason
    )


RULES = RedirectRules(
    success=("/orders/*", "/login?registered", "/cart?*", "/app/order", "https://pay.example/**"),
    failure=("/login?*", "/cart?error", "/orders/new"),
)


@pytest.mark.parametrize(
    ("location", "meaning"),
    [
        (b"/orders/17", "SUCCESS"), (b"https://shop.example/orders/a", "SUCCESS"),
        (b"/login?registered", "SUCCESS"), (b"https://pay.example/c/1", "SUCCESS"), (b"/cart", "SUCCESS"),
        (b"/login?next=/order", "FAILURE"), (b"/cart?error", "FAILURE"), (b"/orders/new", "FAILURE"),
        (b"/thanks", "UNLISTED"), (b"/signin", "UNLISTED"), (b"/maintenance", "UNLISTED"),
        (b"//elsewhere.example/orders/17", "UNLISTED"), (b"/orders/17/../../oops", "UNLISTED"),
        (b"https://10.0.0.5/app/order", "UNLISTED"),  # only the switch to HTTPS
        (b"", "UNLISTED"), (b"http://[::1", "UNLISTED"), (b"myapp://shop.example/cart", "UNLISTED"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("kind", [FORM, "application/json"])
def test_named_locations_replace_every_guess(location, meaning, kind):
    asked = message(Content_Type=kind)
    found = RedirectClassifier(RULES).classify(303, [location], API, b"/app/order", asked)
    assert found.meaning.name == meaning


@pytest.mark.parametrize("place", [b"/welcome?next=/login", b"/?login=1", b"/account?auth=ok"])
def test_login_word_in_the_query_never_repeats_a_form(place):
    classify = RedirectClassifier(RedirectRules()).classify
    form, other = message(), message(Content_Type="application/json")
    found = [classify(302, [place], API, b"/app", each).meaning.name for each in (form, other)]
    assert found == ["LOGIN_AFTER_FORM", "PROBABLE_FAILURE"]


def guess(target, body, location, kind=FORM):
    asked = message(target, body=body, Content_Type=kind)
    found = RedirectClassifier(RedirectRules()).classify(302, [location], API, target, asked)
    return found.meaning.name


@pytest.mark.parametrize(
    ("target", "body", "location"),
    [
        (b"/doku.php?id=error_codes&do=edit", b"", b"/doku.php?id=error_codes"),
        (b"/doku.php", b"id=server%3Amaintenance", b"/doku.php?id=server:maintenance"),
        (b"/doku.php", b"id=server%3Amaintenance", b"/server/maintenance"),
        (b"/doku.php", b"id=oauth&text=caf%E9", b"/doku.php?id=oauth"),
        (b"/wiki/OAuth/edit", b"", b"/wiki/OAuth"),
        (b"/wiki/404", b"", b"/404"),
        (b"/maintenance/jobs", b"", b"/maintenance/jobs/17"),
        (b"/jobs?errors_only=1", b"", b"/jobs?errors_only=1"),
        (b"/topics", b"title=Error+when+I+sign+in+again", b"/t/17-error-when-i-sign-in"),
        (b"/comments", b"next=%2Fwiki%2Foutage", b"/wiki/outage"),
    ],
)
def test_word_from_the_request_drives_no_guess(target, body, location):
    """A retry of a successful save would overwrite later edits."""
    assert guess(target, body, location) == "PROBABLE_SUCCESS"


def test_word_from_a_multipart_form_drives_no_guess():
    body = b'--x\r\nContent-Disposition: form-data; name="id"\r\n\r\noutage\r\n--x--\r\n'
    kind = "multipart/form-data; boundary=x"
    assert guess(b"/save", body, b"/wiki/outage", kind) == "PROBABLE_SUCCESS"
    assert guess(b"/save", body[:30], b"/wiki/outage", kind) == "PROBABLE_FAILURE"


@pytest.mark.parametrize(
    ("target", "body", "location", "meaning"),
    [
        (b"/wiki/error_codes", b"", b"/maintenance", "PROBABLE_FAILURE"),
        (b"/wiki/oauth", b"", b"/maintenance?from=/wiki/oauth", "PROBABLE_FAILURE"),
        (b"/wiki/maintenance", b"", b"/maintenance?from=%2Fwiki%2Fmaintenance", "PROBABLE_FAILURE"),
        (b"/save", b"text=Closed+for+maintenance", b"/maintenance.html", "PROBABLE_FAILURE"),
        (b"/save", b"amount=500", b"/500.html", "PROBABLE_FAILURE"),
        (b"/save", b"id=error_codes", b"/show?id=error_codes&error=1", "PROBABLE_FAILURE"),
        (b"/save", b"errorUrl=%2Fsorry.html", b"/sorry.html", "PROBABLE_FAILURE"),
        (b"/save?on_failure=/sorry", b"", b"/sorry", "PROBABLE_FAILURE"),
        (b"/save", b"id=outage", b"//elsewhere.example/outage", "PROBABLE_FAILURE"),
        (b"/save", b"id=login", b"//elsewhere.example/login", "LOGIN_AFTER_FORM"),
        (b"/save", b"login_url=%2Flogin", b"/login", "LOGIN_AFTER_FORM"),
        (b"/save", b"login=ada&country=in", b"/users/sign_in", "LOGIN_AFTER_FORM"),
        (b"/save", b"text=I+cannot+sign+in", b"/users/sign_in", "LOGIN_AFTER_FORM"),
        (b"/save", b"id=oauth", b"/show?id=oauth&do=login", "LOGIN_AFTER_FORM"),
        (b"/wiki/oauth", b"", b"/login?next=/wiki/oauth", "LOGIN_AFTER_FORM"),
        (b"/wiki/login?a=1", b"", b"/login?next=https://shop.example/wiki/login%3Fa=1", "LOGIN_AFTER_FORM"),
        (b"/login", b"", b"/login?error", "LOGIN_AFTER_FORM"),
    ],
)  # fmt: skip
def test_request_hides_no_login_or_error_page(target, body, location, meaning):
    assert guess(target, body, location) == meaning


def test_named_location_confirms_neither_a_307_nor_a_batch():
    classify = RedirectClassifier(RULES).classify
    assert classify(307, [b"/cart"], API, b"/app", message()).meaning is RedirectMeaning.FAILURE
    assert classify(303, [b"/cart"], API, b"/app").meaning is RedirectMeaning.PROBABLE_FAILURE


def test_failure_list_alone_leaves_other_locations_to_the_guess():
    classify = RedirectClassifier(RedirectRules(failure=("/login",))).classify
    found = [
        classify(302, [each], API, b"/app", message()) for each in (b"/login", b"/signin", b"/a")
    ]
    assert [each.meaning.name for each in found] == [
        "FAILURE",
        "LOGIN_AFTER_FORM",
        "PROBABLE_SUCCESS",
    ]


@given(
    st.lists(st.binary(max_size=300), max_size=2),
    st.binary(max_size=30),
    st.sampled_from([302, 307]),
)
def test_any_location_yields_a_short_printable_url(locations, host, status):
    asked = Message(b"POST", b"/x", ((b"Host", host),), b"", 1, b"", b"http")
    leads_to, _ = classify_redirect(status, locations, API, b"/x", asked)
    assert len(leads_to) <= URL_LENGTH_MAX
    assert all("!" <= character <= "~" for character in leads_to)


@pytest.mark.parametrize(
    ("location", "meaning"),
    [
        (b"/orders/1042", "SUCCESS"),
        (b"/orders/new-york", "SUCCESS"),
        (b"/orders/edit", "SUCCESS"),
        (b"/login?registered", "SUCCESS"),
        (b"/orders/500", "SUCCESS"),
        (b"/orders/500.html", "PROBABLE_SUCCESS"),
        (b"/orders/login.php", "PROBABLE_SUCCESS"),
        (b"/orders/payment-failed", "PROBABLE_SUCCESS"),
        (b"/orders/new", "PROBABLE_SUCCESS"),
        (b"/login?error=1", "PROBABLE_SUCCESS"),
        (b"/login?status=Failed", "PROBABLE_SUCCESS"),
        (b"/orders/1042#error", "UNLISTED"),
    ],
)
def test_wildcard_does_not_confirm_a_word_that_suggests_failure(location, meaning):
    rules = RedirectClassifier(RedirectRules(success=("/orders/*", "/orders/edit", "/login?*")))
    assert rules.classify(303, [location], API, b"/order", message()).meaning.name == meaning


@pytest.mark.parametrize(
    ("success", "sent", "status", "received", "is_unconfirmed"),
    [
        (("/thanks",), FORM, 200, b"Text/HTML; charset=utf-8", True),
        (("/thanks",), FORM, 200, b"application/json", False),
        (("/thanks",), FORM, 201, b"text/html", False),
        (("/thanks",), "application/json", 200, b"text/html", False),
        ((), FORM, 200, b"text/html", True),
        (("none",), FORM, 200, b"text/html", False),
    ],
)
def test_page_in_place_of_an_expected_redirect(success, sent, status, received, is_unconfirmed):
    rules = RedirectClassifier(RedirectRules(success=success))
    found = rules.classify_page(message(Content_Type=sent), [])
    assert (is_page(status, [(b"Content-Type", received)]) and found is not None) == is_unconfirmed


@pytest.mark.parametrize("success", [(), ("/thanks",)])
@pytest.mark.parametrize("length", [None, b"", b"many", b"9" * 5_000])
def test_page_of_unknown_length_for_a_sessions_json_write(success, length):
    write = message(Content_Type="application/json", Cookie="id=1")
    headers = [] if length is None else [(b"Content-Length", length)]
    assert RedirectClassifier(RedirectRules(success=success)).classify_page(write, headers)


def test_accepting_pages_leaves_redirects_to_the_guess():
    classify = RedirectClassifier(RedirectRules(success=("none",))).classify
    found = [classify(302, [each], API, b"/app", message()) for each in (b"/maintenance", b"/a")]
    assert [each.meaning.name for each in found] == ["PROBABLE_FAILURE", "PROBABLE_SUCCESS"]


def test_long_word_in_a_location_is_searched_in_linear_time():
    """An application may repeat a visitor's text in its redirect."""
    location, started_s = b"/thanks?name=" + b"error" * 6_000, process_time()
    assert guess(b"/save", b"", location + b"0a") == "PROBABLE_SUCCESS"
    assert guess(b"/save", b"", location + b"0") == "PROBABLE_FAILURE"
    assert process_time() - started_s < 1
