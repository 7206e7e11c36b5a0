"""The permissions of each etcd user that docs/security.md sets up."""

from __future__ import annotations

import asyncio
import pickle
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from everstep.elastic.protocol.keys import agent_key, decode, encode, key_of, token_key
from everstep.elastic.protocol.messages import AgentRecord, ComponentFault
from everstep.elastic.store.etcd import EtcdStore
from everstep.elastic.store.etcd_access import EtcdAccess
from everstep.elastic.store.port import StoreForbidden
from everstep.elastic.store.private_etcd import PrivateEtcd, find_etcd
from tests.support.launcher import EVERSTEP, ONE_PIECE, SMALL_JOB, launch

PAGE = Path(__file__).parents[3] / "docs" / "security.md"
PASSWORD = "planted-word"
SETTINGS = ("train.steps=100000", "checkpoint.local.directory=disk")


def set_up(endpoint: str) -> None:
    """Do what the page says, with one password for all."""
    commands = re.findall(r"^(etcdctl .*)$", PAGE.read_text(), re.M)
    assert commands[-1] == "etcdctl auth enable"
    etcdctl = find_etcd().with_name("etcdctl")
    for command in commands:
        _, *words = command.split()
        asks = words[:2] == ["user", "add"]
        subprocess.run(
            [etcdctl, f"--endpoints={endpoint}", *words, *["--interactive=false"] * asks],
            input=f"{PASSWORD}\n" * asks,
            text=True,
            check=True,
            capture_output=True,
        )


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[str]:
    etcd = PrivateEtcd(tmp_path / "etcd.log")
    try:
        asyncio.run(etcd.start())
        set_up(etcd.endpoint)
        yield etcd.endpoint
    finally:
        asyncio.run(etcd.stop())


async def read_token(endpoint: str, user: str) -> None:
    """Read what opens the ports of the job's agents."""
    store = await EtcdStore.connect(EtcdAccess((endpoint,), user, PASSWORD), "/run1")
    try:
        assert await store.get(token_key("run1"))
    finally:
        await store.close()


async def ports(endpoint: str) -> tuple[str, str]:
    """Where the agent of the job listens; whoever may see how the job is doing knows that."""
    store = await EtcdStore.connect(EtcdAccess((endpoint,), "watcher", PASSWORD), "/run1")
    try:
        key = agent_key("run1", 0)
        record = decode("run1", key, await store.get(key) or b"")
    finally:
        await store.close()
    assert isinstance(record, AgentRecord)
    return record.rendezvous, record.files


def is_hung_up_on(address: str, sent: bytes) -> bool:
    """Whether the connection ends without an answer."""
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), 20.0) as connection:
        connection.sendall(sent)
        try:
            return connection.recv(1) == b""
        except ConnectionResetError:
            return True


async def inject(endpoint: str, user: str) -> None:
    """Tell the job through its store that a fault was injected."""
    store = await EtcdStore.connect(EtcdAccess((endpoint,), user, PASSWORD), "/run1")
    fault = ComponentFault(1, "agent of node0", 0, 5, 0.0)
    try:
        await store.put(key_of("run1", fault), encode(fault))
    finally:
        await store.close()


@pytest.mark.chaos
def test_each_role_can_do_what_the_page_says_and_nothing_else(
    tmp_path: Path, endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PLANTED", PASSWORD)
    config = tmp_path / "job.yaml"
    store = {"endpoints": [endpoint], "prefix": "/run1", "password_env": "PLANTED"}
    config.write_text(yaml.safe_dump(SMALL_JOB | {"job": "run1", "store": store}))

    def command(name: str, user: str, *options: str) -> list[str]:
        return [name, str(config), "--set", f"store.user={user}", *options]

    def ended(name: str, user: str) -> tuple[int, str]:
        done = subprocess.run(
            [EVERSTEP, *command(name, user)], capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout + done.stderr

    run_dir = tmp_path / "run"
    sets = [word for each in (*ONE_PIECE, *SETTINGS) for word in ("--set", each)]
    with launch(command("run", "trainer", *sets, "--run-dir", str(run_dir))) as job:
        job.wait_for_lines(run_dir / "steps.jsonl", 3)
        for user in ("watcher", "operator"):
            code, told = ended("status", user)
            assert code == 0 and "run1: stepping" in told, told
            with pytest.raises(StoreForbidden, match="may not write /run1/everstep/run1/events/"):
                asyncio.run(inject(endpoint, user))
            with pytest.raises(StoreForbidden, match="may not read /run1/everstep-tokens/run1"):
                asyncio.run(read_token(endpoint, user))
        asyncio.run(read_token(endpoint, "trainer"))
        for address in asyncio.run(ports(endpoint)):
            assert is_hung_up_on(address, pickle.dumps({"stop": True}))
            assert is_hung_up_on(address, b"\0\0\0\5guess")
        code, told = ended("stop", "watcher")
        assert code == 2 and "user watcher may not write /run1/everstep/run1/requests/stop" in told
        steps = run_dir / "steps.jsonl"
        job.wait_for_lines(steps, steps.read_bytes().count(b"\n") + 5)
        assert '"event":"failure"' not in (run_dir / "journal.jsonl").read_text()
        code, told = ended("stop", "operator")
        assert code == 0 and "The name run1 is still taken" in told, told
        assert job.process.wait() == 130
    code, told = ended("stop", "trainer")
    assert code == 0 and "The name run1 is free" in told, told
    code, told = ended("status", "trainer")
    assert code == 2 and "The store has no job run1" in told, told
