"""Which address a node takes, and which interfaces gloo and NCCL then get."""

import socket

import pytest

from everstep.elastic.linux import addresses
from everstep.elastic.linux.addresses import interface_variables, node_address

INTERFACES = {
    "127.0.0.1/8": "lo",
    "10.9.0.1/32": "lo",
    "10.1.0.1/24": "eth0",
    "10.2.0.1/24": "ib0",
}
ROUTES = {"10.1.0.2": "10.1.0.1", "10.8.0.2": "169.254.172.3", "fd00::2": "fd00::1"}


@pytest.fixture(autouse=True)
def networks(monkeypatch):
    def source_of_route(address):
        if address not in ROUTES:
            raise OSError(101, "Network is unreachable")
        return ROUTES[address]

    monkeypatch.setattr(addresses, "interfaces", lambda: INTERFACES)
    monkeypatch.setattr(addresses, "_source_of_route", source_of_route)


@pytest.mark.parametrize(
    ("network", "of_gloo", "expected"),
    [
        ("eth0", "ib0", "10.1.0.1"),
        (None, "ib0,eth0", "10.2.0.1"),
        (None, "", "10.1.0.1"),
        (None, "lo", "10.1.0.1"),
        (None, "missing0", "10.1.0.1"),
    ],
)
def test_address_comes_from_the_setting_or_gloos_interface_or_the_route(network, of_gloo, expected):
    assert node_address(network, "10.1.0.2", {"GLOO_SOCKET_IFNAME": of_gloo}) == expected


@pytest.mark.parametrize(
    ("ipv4", "expected"),
    [("10.1.0.2", "10.1.0.1"), ("10.7.0.2", "fd00::1"), ("10.8.0.2", "fd00::1")],
)
def test_ipv4_is_preferred_if_it_has_a_route_from_a_usable_address(monkeypatch, ipv4, expected):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [[("fd00::2", 0)], [(ipv4, 0)]])
    assert node_address(None, "master", {}) == expected


@pytest.mark.parametrize(
    ("host", "network", "of_gloo", "of_nccl"),
    [
        ("10.1.0.1", None, "eth0", None),
        ("10.2.0.1", "10.2.0.0/24", "ib0", "=ib0"),
        ("127.0.0.1", None, None, "=lo"),
        # On this interface, gloo would take 127.0.0.1.
        ("10.9.0.1", None, None, None),
    ],
)
def test_gloo_shares_the_address_and_nccl_only_a_named_network(host, network, of_gloo, of_nccl):
    variables = interface_variables(host, network)
    assert variables.get("GLOO_SOCKET_IFNAME") == of_gloo
    assert variables.get("NCCL_SOCKET_IFNAME") == of_nccl
