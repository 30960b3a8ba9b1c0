"""An invalid ``key_from`` may contain the key itself, which errors must not quote."""

from __future__ import annotations

import pytest

from crowd.config.loader import from_text
from crowd.model.errors import ConfigurationError


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ('"header:X-Key: s3cret"', '"header:…"'),
        ('["bearer", "header:X-Key=s3cret"]', '["bearer", "header:…"]'),
        ('["Bearer s3cret", "query:k=s3cret"]', '["…", "query:…"]'),
        ('"s3cret:x"', '"…"'),
        ('{ X-Key = "s3cret" }', "{ X-Key = … }"),
        ('["header:Host"]', '["header:Host"]'),
    ],
)
def test_key_is_not_quoted(value, shown):
    with pytest.raises(ConfigurationError) as raised:
        from_text(f'[[route]]\npath = "/a"\nkey_from = {value}', "node.toml")
    assert f"found {shown};" in str(raised.value)
    assert "s3cret" not in str(raised.value)
