"""Patterns and labels of redirect locations."""

from __future__ import annotations

import random
from contextlib import suppress
from urllib.parse import urlsplit

import pytest

from crowd.model.redirect_location import (
    LENGTH_MAX,
    Location,
    format_detail,
    label_in_detail,
    label_of,
    matches,
    parse_pattern,
)


def location(text):
    return Location.from_url(urlsplit(text))


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("/thanks", ["/thanks", "/th%61nks#", "/thanks;jsessionid=1"], ["/thanks/", "/Thanks", "/thanks?error", "/thanks#error"]),
        ("/post#comment-*", ["/post#comment-12"], ["/post", "/post#error"]),
        ("/post?*", ["/post#top"], ["/other#top"]),
        ("/", ["/", ""], ["/a", "/?error=1"]),
        ("/orders/*", ["/orders/17"], ["/orders/", "/orders", "/orders/17/failed"]),
        ("/orders/**", ["/orders/17/done", "/orders/"], ["/orders", "/login"]),
        ("/done-*.html", ["/done-7.html"], ["/done-7xhtml"]),
        ("/login?registered", ["/login?registered", "/login?registered="], ["/login", "/login?registered&error"]),
        ("/a?x=1&y=*", ["/a?y=2&x=1", "/a?y&x=1"], ["/a?x=2&y=2", "/a?x=1", "/a?x=1&x=2&y"]),
        ("/a?ok&*", ["/a?ok", "/a?ok&utm=1"], ["/a?utm=1"]),
        ("/a?*", ["/a", "/a?b=c"], ["/b"]),
        ("/[a]*", ["/[a]b"], ["/ab"]),
        ("/danke-schön", ["/danke-sch%C3%B6n"], []),
        ("https://*.pay.example/**?*", ["https://EU.pay.example:8443/c/1?x"], ["http://eu.pay.example/c", "/c", "https://a.pay.example.org/c"]),
    ],
)  # fmt: skip
def test_pattern_matches_only_what_it_names(pattern, matching, others):
    parsed = parse_pattern(pattern)
    assert [each for each in matching + others if matches(parsed, location(each))] == matching


@pytest.mark.parametrize(
    "text",
    ["", "thanks", "//host/a", "ftp://a/b", "https://a", "https://u:p@a/", "/a;b", "/**/a", "/a b", "/\x1b", "/" + "a" * 200],
)  # fmt: skip
def test_invalid_pattern_is_rejected(text):
    with pytest.raises(ValueError):  # noqa: PT011  the option's type supplies the text
        parse_pattern(text)


@pytest.mark.parametrize(
    ("text", "label"),
    [
        ("/invalidSession;jsessionid=A1", "/invalidSession"),
        ("/v2/session-expired.html", "/v2/session-expired.html"),
        ("/orders/1042/thanks/", "/orders/*/thanks/"),
        ("/reset/QwErTyUiOpAs/ada@example.org", "/reset/*/*"),
        ("/done?status=expired&email=a%40b.example&token=plain&5f0c21aa", "/done?*&email=*&status=expired&token=*"),
        ("/index.php?route=checkout/success", "/index.php?route=checkout/success"),
        ("/index.php?route=checkout%2Fcart", "/index.php?route=checkout/cart"),
        ("/?page=/orders/17/done", "/?page=/orders/*/done"),
        ("/?a=ab/Qx9Zk3&b=x/hush&c=ada@example.org/x&token=a/b", "/?a=*&b=*&c=*&token=*"),
        ("https://me:secret@pay.example/c#x", "https://pay.example/c#x"),
        ("/done?success=0&n=12#access_token=abc", "/done?n=*&success=0#*"),
        ("/issue7?@ok_message=issue%207%20created&@template=item", "/*?@ok_message=*&@template=item"),
        ("/issue7?%40error_message=Invalid+login", "/*?@error_message=*"),
        ("/?_task=login&__token=plain", "/?__token=*&_task=login"),
        ("/@ada?to=@ada&_5f0c21aa=x&_hush=x&@=x&=x", "/*?*&to=*"),
        ("/hush/%1b[2J/'$(x)'/<b>", "/*/*/*/*"),
    ],
)  # fmt: skip
def test_label_masks_identifiers_and_secrets(text, label):
    assert label_of(location(text), {"hush"}) == label


def test_label_of_any_location_is_printable_matches_it_and_can_be_read_back():
    rng = random.Random(0)
    parts = [*"/?&=;#%*+@_:[]' \x00é1", "%2F", "%3D", "%ff", "thanks", "Key", ": "]
    for _ in range(3_000):
        text = "/x" + "".join(rng.choices(parts, k=rng.randrange(12)))
        with suppress(ValueError):
            parse_pattern(text)
        label = label_of(location(text))
        assert len(label) <= LENGTH_MAX
        assert all("!" <= each <= "~" and each not in "'\"" for each in label), text
        assert matches(parse_pattern(label), location(text)), text
        assert label_in_detail(302, format_detail(label, rng.choice(["", "a: b"]))) == label


def test_error_body_that_resembles_a_redirect_has_no_label():
    assert label_in_detail(500, format_detail("/a", "")) == ""
