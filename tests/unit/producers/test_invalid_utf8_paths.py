"""Guards apply to a path without its invalid UTF-8, which Bottle drops before it routes."""

from __future__ import annotations

import pytest

from tests.unit.producers.test_guarded_paths import (
    CATCH_ALL,
    INSIDER,
    INTERNAL,
    KEYED,
    OUTSIDER,
    Server,
    proxied,
)


@pytest.mark.parametrize(
    "path", ["/leads%ff", "/%C3leads", "/lea%E2%82ds", "/lea%ED%A0%80ds", "/lea%c0%afds"]
)
def test_invalid_utf8_does_not_hide_a_guarded_route(tmp_path, path):
    line = f"POST {path}"
    assert Server(tmp_path, CATCH_ALL).result_of(line) == "proxied"
    assert Server(tmp_path, KEYED + CATCH_ALL).result_of(line) == 400
    server = Server(tmp_path, INTERNAL + CATCH_ALL)
    assert (server.result_of(line, OUTSIDER), server.result_of(line, INSIDER)) == (403, "proxied")


def test_valid_replacement_character_still_fills_a_variable(tmp_path):
    server = Server(tmp_path, proxied("/shops/<shop>/pay", INTERNAL) + CATCH_ALL)
    assert server.result_of("POST /shops/%EF%BF%BD/pay%ff", OUTSIDER) == 403


def test_variable_of_only_invalid_utf8_does_not_open_its_parent(tmp_path):
    server = Server(tmp_path, proxied("/orders/<name>") + proxied("/<path:rest>", KEYED))
    assert server.result_of("GET /orders/%ff") == 401
    assert server.result_of("GET /orders/caf%E9") == "proxied"
