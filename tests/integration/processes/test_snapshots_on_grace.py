"""Snapshots, and files that are read ahead, stay out of GPU memory.

The host's files are imitated, and the system calls real.
"""

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from everstep.elastic.linux import memory_policy, numa_nodes
from everstep.elastic.linux.memory_policy import MPOL_BIND, MemoryPolicy, get_policy, set_policy
from everstep.elastic.protocol.snapshots import RankSetup
from everstep.elastic.snapshots.client import SnapshotWriter
from everstep.elastic.snapshots.server import SnapshotServer
from everstep.trainer.features.checkpoints import read_ahead

PREFERRED, INTERLEAVE, LOCAL = 1, 3, 4
STATIC, RELATIVE = 1 << 15, 1 << 14


@pytest.fixture
def grace(tmp_path, monkeypatch):
    """Node 0 has the CPUs, node 2 is this container's GPU, and node 10 another GPU."""
    files = {
        "proc/driver/nvidia/gpus/0009:01:00.0/numa_status": "Node:    2",
        "proc/self/status": "Mems_allowed_list:\t0,2,10",
    }
    for node, cpus, size in (0, "0-71", 480), (2, "", 184), (10, "", 184):
        files[f"sys/devices/system/node/node{node}/cpulist"] = cpus
        files[f"sys/devices/system/node/node{node}/meminfo"] = f"Node {node} MemTotal: {size} kB"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(numa_nodes, "ROOT", tmp_path)
    return tmp_path


@pytest.fixture
def policies():
    try:
        get_policy()
    except OSError as error:
        pytest.skip(f"This host allows no memory policies: {error}")


def kernels_view():
    """This thread's policy, such as `bind:0`."""
    with Path("/proc/thread-self/numa_maps").open() as file:
        return file.readline().split()[1]


def take_two_snapshots():
    with ExitStack() as stack:
        servers = [stack.enter_context(closing(SnapshotServer(n, "token", print))) for n in (0, 1)]
        addresses = {node: it.start("127.0.0.1") for node, it in enumerate(servers)}
        plan = RankSetup(servers=addresses, buddies={0: 1, 1: 0})
        writer = stack.enter_context(closing(SnapshotWriter(plan, 0, "token", 1, 0, 1)))
        for step in 0, 1:
            writer.memory(step, 4096)
            writer.finalize(step, step, b"index")
        assert [len(server.fence(2)) for server in servers] == [2, 2]


def test_snapshots_and_backups_are_bound_to_host_memory(grace, policies, monkeypatch, caplog):
    seen = []

    def allocate(*args, plain=os.posix_fallocate):
        seen.append(kernels_view())
        plain(*args)

    monkeypatch.setattr(os, "posix_fallocate", allocate)
    monkeypatch.setattr(numa_nodes, "set_policy", asked := Mock(wraps=set_policy))
    take_two_snapshots()
    assert seen == ["bind:0"] * 4 and not caplog.messages
    # This kernel would drop the imitated nodes by itself.
    assert asked.call_args_list[0].args[0].nodes == {0}


def test_each_node_warns_once_if_its_container_forbids_policies(grace, monkeypatch, caplog):
    monkeypatch.setattr(memory_policy, "call", Mock(side_effect=OSError(errno.EPERM, "forbidden")))
    take_two_snapshots()
    first, second = caplog.messages
    assert "node0 into GPU memory" in first and "node1" in second
    assert "CAP_SYS_NICE" in first and "NUMA nodes 0, or" in first


@pytest.mark.parametrize(
    ("file", "text"),
    [("self/status", "Mems_allowed_list:\t0"), ("driver/*/gpus/*/numa_status", "Node: -1")],
    ids=["a cpuset without GPU memory", "the driver keeps its memory"],
)
def test_no_policy_is_set_if_gpu_memory_is_out_of_reach(grace, monkeypatch, caplog, file, text):
    next(grace.glob(f"proc/{file}")).write_text(text)
    monkeypatch.setattr(memory_policy, "call", call := Mock())
    take_two_snapshots()
    assert not call.called and not caplog.messages


@pytest.fixture
def reads(tmp_path, monkeypatch):
    """Reads two files ahead, and returns the memory policy of each read."""
    shards = [tmp_path / name for name in "ab"]
    for shard in shards:
        shard.write_bytes(bytes(4096))
    monkeypatch.setattr(read_ahead.files, "shard_files", lambda _: shards)
    monkeypatch.setattr(read_ahead, "setproctitle", Mock())
    seen = []

    def read(*args, plain=os.preadv):
        seen.append(kernels_view())
        return plain(*args)

    def run(policy=None):
        if policy:
            set_policy(policy)
        read_ahead.read_ahead(Mock(world_size=2, ranks_on_node=[0, 1]))
        return seen

    monkeypatch.setattr(os, "preadv", read)
    with ThreadPoolExecutor() as threads:
        yield lambda *policy: threads.submit(run, *policy).result()


def test_every_page_that_is_read_ahead_is_bound_to_host_memory(grace, policies, reads, monkeypatch):
    monkeypatch.setattr(os, "posix_fadvise", advice := Mock(wraps=os.posix_fadvise))
    assert reads() == ["bind:0"] * 3
    assert [it.args[3] for it in advice.call_args_list] == [os.POSIX_FADV_RANDOM] * 3


def test_nothing_is_read_ahead_if_the_container_forbids_policies(grace, reads, monkeypatch):
    monkeypatch.setattr(memory_policy, "call", Mock(side_effect=OSError(errno.EPERM, "forbidden")))
    assert not reads()


def test_nothing_is_read_ahead_under_a_policy_that_may_spill(grace, policies, reads):
    assert not reads(MemoryPolicy(INTERLEAVE, frozenset({0})))


def test_another_host_reads_ahead_without_policies_or_advice(reads, tmp_path, monkeypatch):
    monkeypatch.setattr(numa_nodes, "ROOT", tmp_path)
    monkeypatch.setattr(memory_policy, "call", call := Mock())
    monkeypatch.setattr(os, "posix_fadvise", advice := Mock())
    assert len(reads()) == 3 and not call.called and not advice.called


@pytest.mark.parametrize(
    ("mode", "nodes", "during", "warns"),
    [
        (0, (), "bind:0", False),
        (LOCAL, (), "bind:0", False),
        (MPOL_BIND | STATIC, (0,), "bind=static:0", False),
        (INTERLEAVE, (0,), "interleave:0", True),
        (PREFERRED, (0,), "prefer:0", True),
    ],
)
def test_policy_from_numactl_is_kept_and_restored(grace, policies, mode, nodes, during, warns):
    def in_own_thread():
        set_policy(MemoryPolicy(mode, frozenset(nodes)))
        before, warn = kernels_view(), Mock()
        with numa_nodes.avoiding_gpu_memory(warn):
            assert kernels_view() == during
        assert (kernels_view(), warn.called) == (before, warns)

    with ThreadPoolExecutor() as threads:
        threads.submit(in_own_thread).result()


@pytest.mark.parametrize(
    ("mode", "named", "narrowed", "is_safe"),
    [
        (0, set(), {0, 1}, True),
        (MPOL_BIND, {1}, {1}, True),
        (MPOL_BIND, {1, 2}, {1}, True),
        (MPOL_BIND, {2}, {2}, False),
        (MPOL_BIND | RELATIVE, {1, 2}, {1, 2}, False),
        (INTERLEAVE, {0, 1, 2, 10}, {0, 1}, False),
    ],
)
def test_policy_on_two_sockets_loses_only_the_gpus_nodes(mode, named, narrowed, is_safe):
    sockets = frozenset({0, 1})
    policy = MemoryPolicy(mode, frozenset(named)).within(sockets)
    assert (policy.nodes, policy.stays_within(sockets)) == (narrowed, is_safe)
