"""The case of an HTTP URL's scheme does not matter, except for what 0.4.0 accepted and stored."""

from __future__ import annotations

import pytest

from crowd.config.codec import features_by_log_format
from crowd.config.loader import load_with_defaults_and_warnings
from crowd.model.errors import ConfigurationError

CA = 'tls.ca_file = "/ca.pem"'
OAUTH2 = (
    'auth.oauth2 = { token_url = "HTTPS://id.example/t", client_id = "a", client_secret = "env:S" }'
)


@pytest.fixture
def load(tmp_path):
    def load_consumer(consumer):
        path = tmp_path / "node.toml"
        path.write_text(f'[[route]]\npath = "/a"\n[[consumer]]\nname = "c"\n{consumer}')
        return load_with_defaults_and_warnings(path)

    return load_consumer


@pytest.mark.parametrize(
    "url",
    [
        'url = "{}://a.example"',
        'url = "sqs://eu-west-1/123456789012/q"\nsqs.endpoint = "{}://a.example"',
    ],
)
def test_tls_with_plain_http_is_reported(load, url):
    assert any("uses plain HTTP" in each for each in load(f"{url.format('HTTP')}\n{CA}").warnings)
    with pytest.raises(ConfigurationError, match="because tls is set"):
        load(f"{url.format('http')}\n{CA}")


@pytest.mark.parametrize(
    "consumer",
    [
        'url = "HTTPS://a.example"\ntls.server_name = "b.example"',
        f'url = "HTTPS://a.example"\n{OAUTH2}',
        f'url = "http://a.example"\n{OAUTH2}\n{CA}',
    ],
)
def test_uppercase_https_is_accepted(load, consumer):
    assert not load(consumer).warnings


def test_stored_url_and_format_gate_keep_the_case(load):
    (definition,) = load('url = "HTTP://a.example"').configuration.consumers
    assert definition.url == "HTTP://a.example"
    assert (2, "the URL scheme") in features_by_log_format(definition)
