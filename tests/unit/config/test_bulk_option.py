"""A selector in ``bulk`` must lead to all events of a body."""

from __future__ import annotations

import pytest

from crowd.config.loader import from_text
from crowd.model.errors import ConfigurationError


def bulk(selector):
    return from_text(f'[[route]]\npath = "/a"\nbulk = "{selector}"', "a.toml").policies[0].many


@pytest.mark.parametrize("selector", ["json:/scopes/0/spans", "json:/1", "json:/scopes/*/spans"])
def test_selector_through_an_array_is_refused(selector):
    with pytest.raises(ConfigurationError):
        bulk(selector)


def test_key_may_contain_digits():
    assert bulk("json:/v2/events") == "json:/v2/events"
