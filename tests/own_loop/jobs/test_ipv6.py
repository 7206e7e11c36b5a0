"""A job takes an etcd at an IPv6 address, whose brackets mean something else in YAML."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from tests.integration.store.servers import etcd_members
from tests.support.launcher import ONE_PIECE, run_job


@pytest.mark.chaos
def test_controllers_and_agents_get_the_endpoint_as_it_was_given(tmp_path: Path) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 on loopback")
    with etcd_members(tmp_path, 1, host="[::1]") as members:
        store = "store.kind=etcd", f"store.endpoints={list(members)}"
        run = run_job(tmp_path, overrides=[*ONE_PIECE, *store, "train.steps=3"])
    assert run.exit_code == 0, run.output
    assert len(run.steps) == 3
