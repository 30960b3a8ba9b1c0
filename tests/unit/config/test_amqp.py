"""Configuration of consumers that publish to RabbitMQ queues and exchanges."""

from __future__ import annotations

import pytest

from crowd.config.destinations.amqp import AMQPBrokerAddress, parse_broker_url
from crowd.config.loader import from_text
from crowd.model.errors import ConfigurationError


def consumer(lines, url="amqp://rabbit.internal"):
    text = f"""
    [[route]]
    path = "/leads"
    [[consumer]]
    name = "leads"
    url = "{url}"
    {lines}
    """
    return from_text(text, "node.toml").consumers[0]


def problems(lines, **more):
    with pytest.raises(ConfigurationError) as raised:
        consumer(lines, **more)
    return str(raised.value)


@pytest.mark.parametrize(
    ("url", "broker"),
    [
        ("amqp://rabbit.internal", ("rabbit.internal", 5672, "/", False)),
        ("amqps://rabbit.internal/", ("rabbit.internal", 5671, "/", True)),
        ("amqp://10.0.0.1:15672/shop", ("10.0.0.1", 15672, "shop", False)),
        ("amqp://[::1]/%2Fshop%2Feu", ("::1", 5672, "/shop/eu", False)),
    ],
)
def test_a_url_names_host_port_and_virtual_host(url, broker):
    assert parse_broker_url(consumer('amqp.queue = "leads"', url).url) == AMQPBrokerAddress(*broker)


@pytest.mark.parametrize(
    "url",
    [
        "amqp:", "amqp://", "amqp:///shop", "amqp://host:0", "amqp://host:99999", "amqp://host/a/b",
        "amqp://user:word@host", "amqp://host?heartbeat=5", "amqp://host#a", "amqp://host/%FF",
        "amqp://host/" + "a" * 256, "amqp://ho st", "amqp://a,", "amqp://a,b:0", "amqp://" + "a," * 9 + "a",
    ],
)  # fmt: skip
def test_invalid_broker_url_is_rejected(url):
    assert "expected a URL" in problems('amqp.queue = "leads"', url=url)


def test_messages_go_to_a_queue_or_to_an_exchange():
    assert "either a queue or an exchange" in problems("")
    assert "either a queue or an exchange" in problems('amqp = { queue = "a", exchange = "b" }')
    assert "amqp.exchange is not set" in problems('amqp = { queue = "a", routing_key = "b" }')
    assert "at most 255 bytes" in problems(f'amqp.queue = "{"é" * 128}"')
    options = consumer('amqp = { exchange = "b", routing_key = "c" }').options
    assert options == (("amqp.exchange", '"b"'), ("amqp.routing_key", '"c"'))


def test_options_of_other_destination_types_are_rejected():
    assert "only to HTTP consumers" in problems('path = "/a"\namqp.queue = "a"')
    assert "auth.user" in problems('auth.bearer = "env:A"\namqp.queue = "a"')
    assert "does not apply to http:" in problems('amqp.queue = "a"', url="http://127.0.0.1")
