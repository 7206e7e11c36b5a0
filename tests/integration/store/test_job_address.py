"""A job whose heartbeats in files are stale keeps what it has while its etcd knows it."""

import asyncio
import json
import os
import shutil
import socket
import time
from contextlib import nullcontext
from dataclasses import replace

import pytest

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.node_membership import NodeMembership
from everstep.elastic.allocation.node_rendezvous import current_start
from everstep.elastic.checkpoint import owner
from everstep.elastic.checkpoint.owner import FolderTaken, Owner
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.linux import file_systems
from everstep.elastic.linux.file_systems import Place
from everstep.elastic.protocol.keys import agent_key, start_key
from everstep.elastic.store import job_address
from everstep.elastic.store.job_address import JobAddress, runs_at
from everstep.elastic.store.open import open_store
from tests.integration.store.servers import etcd_members

NODE = Allocation("Slurm job 7.0 (start 0)", 2, 1, "n1", 1, "127.0.0.1", is_slurm=True)


def change(address, operation):
    async def run():
        async with open_store(StoreConfig.model_validate_json(address.store), None) as store:
            await operation(store)

    asyncio.run(run())


@pytest.fixture
def address(tmp_path, monkeypatch):
    monkeypatch.setattr(job_address, "LOOK_SECONDS", 0.01)
    with etcd_members(tmp_path, 1) as members:
        found = JobAddress.of("job", StoreConfig(endpoints=tuple(members)), 0.0)
        change(found, lambda store: store.put(start_key("job"), b"first"))
        change(found, lambda store: store.put(agent_key("job", 3), b"agent"))
        yield found.marked(start_key("job"), "first")


def test_users_etcd_confirms_neither_another_launch_nor_a_killed_one(address):
    assert address.live_nodes() == {3} and address.runs()
    assert not address.marked(start_key("job"), "earlier").runs()
    change(address, lambda store: store.delete(agent_key("job", 3)))
    assert not address.runs()


def test_silent_launch_is_joined_unless_slurm_has_requeued_it(address, tmp_path):
    folder = current_start(tmp_path, NODE)
    folder.path.mkdir(parents=True)
    folder.decide(NodeMembership(NODE.name, 0, (), address=address))
    os.utime(folder.path / "roll.json", (0, 0))
    assert current_start(tmp_path, NODE) == folder
    assert current_start(tmp_path, replace(NODE, name="Slurm job 77.0 (start 1)")) == folder
    assert current_start(tmp_path, replace(NODE, name="Slurm job 7.0 (start 1)")) != folder


def test_silent_job_keeps_its_save_until_etcd_has_lost_it(address, tmp_path, monkeypatch):
    monkeypatch.setattr(owner, "RENEW_SECONDS", 0.01)
    Owner(str(tmp_path), "first", "job a", address.line).write(owner.HOLDS)
    second = Owner(str(tmp_path), "second", "job b")
    with pytest.raises(FolderTaken, match="in use by job a, and"):
        second.claim(print, runs_at)
    change(address, lambda store: store.delete(agent_key("job", 3)))
    second.claim(print, runs_at)
    assert not (tmp_path / "first.owner").exists()


@pytest.mark.parametrize("asked", ["original", "other mount", "copy", "copy at the same path"])
def test_running_job_holds_its_folder_under_any_path_but_no_copy(
    address, tmp_path, monkeypatch, asked
):
    monkeypatch.setattr(owner, "RENEW_SECONDS", 0.01)
    save = tmp_path / "save"
    launch = current_start(save, NODE)
    launch.path.mkdir(parents=True)
    launch.decide(NodeMembership(NODE.name, 0, (), address=address.placed(str(launch.path))))
    os.utime(launch.path / "roll.json", (0, 0))
    Owner(str(save), "first", "job a", address.line).claim(print)
    if asked == "other mount":
        save = save.rename(tmp_path / "mounted")
    elif asked == "copy":
        save = shutil.copytree(save, tmp_path / "cooldown")
    elif asked == "copy at the same path":
        shutil.copytree(save.rename(tmp_path / "elsewhere"), save)
    assert current_start(save, NODE).path.name == ("2" if "copy" in asked else "1")
    with nullcontext() if "copy" in asked else pytest.raises(FolderTaken):
        Owner(str(save), "second", "job b").claim(print, runs_at)


def test_address_of_0_8_0_counts_in_any_folder(address, tmp_path):
    stored = {"job": "job", "store": address.store, "lease_seconds": 0.0, "mark": address.mark}
    assert runs_at(json.dumps(stored), str(tmp_path))


def test_paths_decide_in_a_bucket(monkeypatch):
    monkeypatch.setattr(file_systems, "kind_of", lambda _: "fuse.gcsfuse")
    assert not Place("/bucket/a", 7).is_copy_of(Place("/bucket/a", 8))
    assert Place("/bucket/b", 7).is_copy_of(Place("/bucket/a", 8))
    assert not Place.of("s3://bucket/a").is_copy_of(Place.of("s3://bucket/a"))
    assert Place.of("s3://bucket/b").is_copy_of(Place.of("s3://bucket/a"))


def test_nobody_waits_for_an_etcd_that_has_exited():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        store = StoreConfig(endpoints=(f"127.0.0.1:{closed.getsockname()[1]}",))
        began_at = time.monotonic()
        assert not JobAddress.of("job", store, 15.0).runs()
    assert time.monotonic() - began_at < job_address.ANSWER_SECONDS


def test_password_goes_only_to_the_askers_own_etcd(monkeypatch):
    monkeypatch.setattr(job_address, "_own_stores", {})
    own = StoreConfig(endpoints=("127.0.0.1:1",), user="me", password="hunter2")
    job_address.trust(own)
    address = JobAddress.of("job", own, 1.0)
    assert "hunter2" not in address.line("file") and address._settings().password == own.password
    other = StoreConfig(endpoints=("127.0.0.1:2",), user="them", password_env="TOKEN")
    asked = JobAddress("job", other.model_dump_json(), 1.0)._settings()
    assert (asked.user, asked.password, asked.password_env) == (None, None, None)
