"""`crowd check` notes the requests that 0.4.0 served, and that guards may now reject."""

from __future__ import annotations

import pytest

from crowd.config.loader import load_with_defaults_and_warnings
from crowd.node.file_notes import upgrade_notes
from tests.unit.node.test_kept_keys import check
from tests.unit.producers.test_guarded_paths import (
    CATCH_ALL,
    INTERNAL,
    KEYED,
    OUTSIDER,
    Server,
    proxied,
    stored,
)

DOMAIN = proxied("/domains/<name>")


@pytest.mark.parametrize(
    ("text", "record", "about_paths", "about_header"),
    [
        (DOMAIN + KEYED + CATCH_ALL, None, 1, 2),
        (DOMAIN + INTERNAL + proxied("/domains/<path:rest>"), None, 1, 2),
        (DOMAIN + KEYED + proxied("/shop/<path:rest>"), None, 0, 2),
        (DOMAIN + KEYED + CATCH_ALL + KEYED, None, 0, 1),
        (DOMAIN + KEYED + CATCH_ALL + 'script_names = ["/app"]', None, 1, 1),
        (DOMAIN + CATCH_ALL, None, 0, 1),
        (stored("/a", KEYED) + stored("/b"), None, 0, 0),
        (DOMAIN + KEYED + CATCH_ALL, {}, 0, 0),
    ],
)
def test_upgrade_from_0_4_0_has_notes(tmp_path, text, record, about_paths, about_header):
    warnings = check(tmp_path, text, text, kept_keys=record)
    checked = load_with_defaults_and_warnings(str(tmp_path / "node.toml"))
    notes = list(upgrade_notes(checked.configuration))
    assert sum("the guards of /domains/<name> now" in each for each in notes) == about_paths
    assert sum("SCRIPT_NAME" in each for each in notes) == about_header
    assert set(notes).isdisjoint(warnings)


@pytest.mark.parametrize("guard", [KEYED, INTERNAL])
def test_advised_route_restores_the_result_of_0_4_0(tmp_path, guard):
    server = Server(tmp_path, DOMAIN + guard + CATCH_ALL + proxied("/domains/<name>/records"))
    assert server.result_of("GET /domains/a.pl/records", OUTSIDER) == "proxied"
    assert server.result_of("GET /domains/a.pl/other", OUTSIDER) in {400, 403}


@pytest.mark.parametrize(
    ("guard", "value", "count"), [(KEYED, "*", 1), (KEYED, "/app", 0), ("", "*", 0)]
)
def test_any_script_name_beside_a_guard_has_a_warning(tmp_path, guard, value, count):
    warnings = check(tmp_path, f'{DOMAIN}{guard}{CATCH_ALL}script_names = "{value}"')
    assert sum("script_names" in each for each in warnings) == count
