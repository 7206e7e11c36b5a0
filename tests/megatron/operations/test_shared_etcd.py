"""Jobs on an etcd of the cluster's, with the users of docs/security.md or at an IPv6 address."""

import asyncio
import re
import socket
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from everstep.elastic.protocol.keys import agent_key, decode, encode, key_of, token_key
from everstep.elastic.protocol.messages import ComponentFault
from everstep.elastic.store.etcd import EtcdStore
from everstep.elastic.store.etcd_access import EtcdAccess
from everstep.elastic.store.port import StoreForbidden
from everstep.elastic.store.private_etcd import find_etcd
from everstep.trainer.launch.exit_codes import ExitCode
from tests.integration.store.servers import etcd_members
from tests.support.cli import call

ROLES = Path(__file__).parents[3] / "deploy/etcd-roles.sh"


def password(user):
    return f"word-of-{user}"


@pytest.fixture
def store(etcd):
    """The settings for an etcd on which the commands of the manual's script have run."""
    asyncio.run(etcd.start())
    commands = re.findall(r"^(etcdctl .*)$", ROLES.read_text(), re.M)
    assert commands[-1] == "etcdctl auth enable"
    etcdctl = find_etcd().with_name("etcdctl"), f"--endpoints={etcd.endpoint}"
    for _, *words in map(str.split, commands):
        asks = words[:2] == ["user", "add"]
        line = [*etcdctl, *words, *["--interactive=false"] * asks]
        answer = f"{password(words[2])}\n" if asks else ""
        subprocess.run(line, input=answer, text=True, check=True, capture_output=True)
    return {"endpoints": [etcd.endpoint], "prefix": "/run1"}


@asynccontextmanager
async def logged_in(etcd, user):
    store = await EtcdStore.connect(EtcdAccess((etcd.endpoint,), user, password(user)), "/run1")
    try:
        yield store
    finally:
        await store.close()


async def read(etcd, user, key):
    async with logged_in(etcd, user) as store:
        return await store.get(key)


@pytest.mark.parametrize(
    "login",
    [
        pytest.param({"password_env": "ETCD_LOGIN"}, id="password_env"),
        pytest.param({"password": password("trainer")}, id="password", marks=pytest.mark.chaos),
    ],
)
def test_no_file_output_or_command_line_has_the_password_or_the_token(
    job, etcd, store, monkeypatch, login
):
    monkeypatch.setenv("ETCD_LOGIN", password("trainer"))
    job.configure(store={**store, "user": "trainer", "controllers": 1, **login})
    launcher = job.start("run")
    job.trains_with("node0/0")
    secrets = password("trainer").encode(), asyncio.run(read(etcd, "trainer", token_key("run1")))

    seen = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in launcher.descendants()}
    # The output of these commands goes to files in the job's folder.
    assert job.finish(job.launch(["status", job.config, "--json"])).exit_code == 0
    assert job.end(launcher).exit_code == ExitCode.SAVED, job.logs()
    assert job.finish(job.launch(["stop", job.config])).exit_code == 0
    assert job.finish(job.launch(["report", job.run_dir, "--output=report.html"])).exit_code == 0
    for path in job.folder.rglob("*"):
        if path.is_file() and path != job.config:
            seen[str(path.relative_to(job.folder))] = path.read_bytes()

    expected = {"run/config.yaml", "run/journal.jsonl", "run/logs/agent0.log", "report.html"}
    assert expected <= seen.keys() and all(secrets)
    assert b"trainer" in seen["run/config.yaml"], "the search finds what is no secret"
    assert [place for place, text in seen.items() for each in secrets if each in text] == []


async def announce_a_fault(etcd, user):
    fault = ComponentFault(1, "agent of node0", 0, 5, 0.0)
    async with logged_in(etcd, user) as store:
        await store.put(key_of("run1", fault), encode(fault))


def hangs_up_on(address, sent):
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), 20.0) as connection:
        connection.sendall(sent)
        try:
            return connection.recv(1) == b""
        except ConnectionResetError:
            return True


@pytest.mark.chaos
def test_each_role_can_do_what_the_page_says_and_nothing_else(job, etcd, store, monkeypatch):
    job.configure(store=store)

    def login(user):
        monkeypatch.setenv("ETCD_LOGIN", password(user))
        return f"--set=store.user={user}", "--set=store.password_env=ETCD_LOGIN"

    def says(command, user, code):
        result = call(command, job.config, *login(user))
        assert result.exit_code == code, result.output
        return result.output

    def read_as(user, key):
        return asyncio.run(read(etcd, user, key))

    launcher = job.start("run", *login("trainer"))
    job.trains_with("node0/0")
    for user in ("watcher", "operator"):
        assert "run1: stepping" in says("status", user, 0)
        with pytest.raises(StoreForbidden, match="may not write /run1/everstep/run1/events/"):
            asyncio.run(announce_a_fault(etcd, user))
        with pytest.raises(StoreForbidden, match="may not read /run1/everstep-tokens/run1"):
            read_as(user, token_key("run1"))
    assert read_as("trainer", token_key("run1"))
    # Whoever may see the status knows the agent's ports, but cannot use them without the token.
    key = agent_key("run1", 0)
    record = decode("run1", key, read_as("watcher", key))
    for address in (record.rendezvous, record.snapshots):
        assert hangs_up_on(address, b"\0\0\0\5guess")
    assert "user watcher may not write /run1/everstep/run1/requests/stop" in says(
        "stop", "watcher", 2
    )
    job.trains_with("node0/0")
    assert not job.entries("failure")

    assert "The name run1 is still taken" in says("stop", "operator", 0)
    assert job.finish(launcher).exit_code == ExitCode.INTERRUPTED
    assert "The name run1 is free" in says("stop", "trainer", 0)
    assert "The store has no job run1" in says("status", "trainer", 2)


@pytest.mark.chaos
def test_controllers_and_agents_get_an_ipv6_endpoint_with_its_brackets(job):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 on loopback")
    job.configure("--train-iters 3")
    with etcd_members(job.folder, 1, host="[::1]") as members:
        run = job.finish(job.start("run", f"--set=store.endpoints={list(members)}"))
    assert run.exit_code == 0 and len(run.steps) == 3, run.output
