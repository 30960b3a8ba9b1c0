"""Egress filter: the addresses that crowd may connect to."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.http.client.egress_filter import EgressFilter, parse_ip
from crowd.model.definition import EgressRules

DEFAULT = EgressFilter(EgressRules())
INSIDE = EgressFilter(EgressRules(allow=("10.0.0.0/8", "fd12::/16")))


def denial_reason(bounds, text):
    return bounds.denial_reason(ip_address(text))


@pytest.mark.parametrize(
    "address",
    [
        "169.254.169.254",  # cloud metadata services
        "169.254.170.2",
        "100.100.100.200",
        "168.63.129.16",
        "192.0.0.192",
        "fd00:ec2::254",
        "fd20:ce::254",
        "fe80::1",
        "fe80::1%eth0",
        "::ffff:169.254.169.254",
        "::ffff:a9fe:a9fe",
        "::169.254.169.254",
        "64:ff9b::169.254.169.254",
        "2002:a9fe:a9fe::1",
        "2001:0:a9fe:a9fe::1",  # Teredo server address
        "2001:0:808:808:0:0:5601:5601",  # Teredo client address, stored inverted
    ],
)
def test_link_local_and_metadata_addresses_are_denied_by_default(address):
    assert " is blocked by egress.deny (" in denial_reason(DEFAULT, address)


@pytest.mark.parametrize(
    "address",
    ["127.0.0.1", "10.1.2.3", "192.168.0.1", "8.8.8.8", "::1", "fd12::1", "2001:db8::1",
     "::ffff:10.0.0.1", "64:ff9b::8.8.8.8", "2002:808:808::1", "169.253.255.255", "169.255.0.0"],
)  # fmt: skip
def test_other_addresses_are_allowed_by_default(address):
    """Consumers usually run in private networks."""
    assert denial_reason(DEFAULT, address) is None


@pytest.mark.parametrize("address", ["10.0.0.0", "10.255.255.255", "fd12::5", "::ffff:10.1.2.3"])
def test_address_in_allow_list_is_permitted(address):
    """An IPv4-mapped address is treated as that IPv4 address."""
    assert denial_reason(INSIDE, address) is None


@pytest.mark.parametrize(
    "address",
    ["11.0.0.0", "127.0.0.1", "fd13::1", "::1", "64:ff9b::10.0.0.1", "2002:a00:1::", "::10.0.0.1",
     "::ffff:11.0.0.1"],
)  # fmt: skip
def test_address_outside_allow_list_is_denied(address):
    """This includes translated and tunnelled forms of an allowed address."""
    assert denial_reason(INSIDE, address) == f"{ip_address(address)} is not allowed by egress.allow"


def test_allow_list_overrides_default_deny_list():
    bounds = EgressFilter(EgressRules(allow=("169.254.7.0/24",)))
    assert denial_reason(bounds, "169.254.7.7") is None
    assert denial_reason(bounds, "169.254.8.8") is not None


@pytest.mark.parametrize("address", ["0.0.0.0", "::", "127.0.0.1", "::1", "::ffff:0.0.0.0"])
def test_denying_loopback_also_denies_unspecified_address(address):
    """The unspecified address also connects to the local machine."""
    bounds = EgressFilter(EgressRules(deny=("127.0.0.0/8", "::1/128")))
    assert denial_reason(bounds, address) is not None


def test_empty_deny_list_allows_everything():
    assert denial_reason(EgressFilter(EgressRules(deny=())), "169.254.169.254") is None


def test_denial_names_address_and_rule():
    assert (
        denial_reason(DEFAULT, "169.254.0.9")
        == "169.254.0.9 is blocked by egress.deny (169.254.0.0/16)"
    )
    words = denial_reason(DEFAULT, "64:ff9b::a9fe:9")
    assert words == "64:ff9b::a9fe:9 (as 169.254.0.9) is blocked by egress.deny (169.254.0.0/16)"


@pytest.mark.parametrize("host", ["localhost", "127.1", "0x7f000001", "2130706433", "1.2.3.4.", ""])
def test_nonstandard_ip_notation_is_treated_as_hostname(host):
    """The resolver interprets these, and its result is filtered."""
    assert parse_ip(host) is None


def test_invalid_network_raises_value_error():
    """A definition may not have come from a validated configuration file."""
    with pytest.raises(ValueError, match="network"):
        EgressFilter(EgressRules(deny=("not-a-network",)))


@given(st.integers(0, 2**32 - 1).map(IPv4Address), st.integers(0, 32))
def test_denied_ipv4_address_is_denied_in_every_ipv6_encoding(address, length):
    network = ip_network((address, length), strict=False)
    denying, allowing = (
        EgressFilter(EgressRules(deny=(str(network),))),
        EgressFilter(EgressRules(allow=(str(network),))),
    )
    encodings = [
        address,
        IPv6Address(0xFFFF << 32 | int(address)),
        IPv6Address(0x64FF9B << 96 | int(address)),
        IPv6Address(0x2002 << 112 | int(address) << 80),
    ]
    assert all(denying.denial_reason(encoding) is not None for encoding in encodings)
    assert [allowing.denial_reason(encoding) is None for encoding in encodings] == [
        True,
        True,
        False,
        False,
    ]


@given(st.ip_addresses())
def test_any_address_is_allowed_or_denied_with_reason(address):
    words = DEFAULT.denial_reason(address)
    assert words is None or words.startswith(str(address))
