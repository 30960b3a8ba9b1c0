"""A private key that is given in place of its path stays out of errors, and so out of the log."""

from __future__ import annotations

import json

import pytest

from crowd.config.loader import from_text
from crowd.model.errors import ConfigurationError

LINES = ("-----BEGIN PRIVATE KEY-----", "c2VjcmV0", "-----END PRIVATE KEY-----")


@pytest.mark.parametrize("separator", ["\n", "\\n", " "])
@pytest.mark.parametrize(
    "table",
    ["[node.tls]", "[cluster]", '[[consumer]]\nname = "a"\nurl = "https://a.test"\n[consumer.tls]'],
)
def test_key_in_place_of_a_path_is_rejected_and_not_quoted(monkeypatch, table, separator):
    key = separator.join(LINES)
    monkeypatch.setenv("TLS_KEY", key)
    for value in (key, "${TLS_KEY}"):
        with pytest.raises(ConfigurationError) as raised:
            from_text(f"{table}\nprivate_key = {json.dumps(value)}", "crowd.toml")
        assert LINES[1] not in str(raised.value)
        assert raised.match("private_key: found the contents of a PEM file; expected .*file path")
