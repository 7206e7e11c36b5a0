"""When an agent sets NCCL_SOCKET_IFNAME for its workers."""

import os
from unittest.mock import patch

import pytest

from everstep.elastic.launch.serve import set_nccl_interface
from everstep.elastic.linux import addresses


@pytest.mark.parametrize(
    ("host", "network", "given", "expected"),
    [
        ("10.1.0.1", None, None, None),
        ("10.1.0.1", "10.1.0.0/24", None, "=eth0"),
        ("10.1.0.1", "eth0", "ib", "ib"),
        ("127.0.0.1", None, None, "=lo"),
    ],
)
def test_nccl_chooses_its_interface_between_nodes_unless_the_user_names_one(
    monkeypatch, host, network, given, expected
):
    known = {"127.0.0.1/8": "lo", "10.1.0.1/24": "eth0"}
    monkeypatch.setattr(addresses, "interfaces", lambda: known)
    with patch.dict(os.environ, {"NCCL_SOCKET_IFNAME": given} if given else {}, clear=True):
        set_nccl_interface(host, network)
        assert os.environ.get("NCCL_SOCKET_IFNAME") == expected
