"""Two nodes of two GPUs run a worker's pair test, with NCCL's sockets between them."""

import ctypes
import os
from multiprocessing.connection import wait
from types import SimpleNamespace
from unittest.mock import patch

import torch
import torch.distributed as dist

from everstep.elastic.protocol.pair_tests import NodePair, RunPairTest
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.trainer.base.children import Child
from everstep.trainer.tools.selftest.rendezvous import serve
from everstep.trainer.worker.pair_tester import PairTester
from tests.emulator.forking import call

MEMBERS = tuple(Member(DeviceId(node, index), 1) for node in range(2) for index in range(2))


def results_of_pair(trouble=None, awaited=4):
    """Return the results of the last `awaited` workers. `trouble` is called for the last."""
    agent = Child(lambda connection: serve(connection, "127.0.0.1"), [])
    pair = NodePair(MEMBERS, agent.connection.recv_bytes().decode())
    order = RunPairTest(2, 1.0, (pair,), 200, avoids_nvlink=True)
    testers = []
    # No rank has the GPU of its own number.
    for gpu, member in zip((3, 2, 1, 0), MEMBERS, strict=True):
        os.environ["NCCL_HOSTID"] = f"host{member.device.node}"
        if trouble and member == MEMBERS[-1]:
            trouble()
        testers.append(PairTester(SimpleNamespace(member=member, token=""), gpu, order, []))
    for tester in testers[-awaited:]:
        wait([tester.child.sentinel])
    for tester in testers[:-awaited]:
        tester.child.kill()
        tester.child.join()
    return [tester.result() for tester in testers[-awaited:]]


def forbid_nvlink():
    def all_reduce(data, plain=dist.all_reduce):
        assert os.environ["NCCL_MNNVL_ENABLE"] == "0"
        plain(data)

    os.environ["NCCL_MNNVL_ENABLE"] = "1"
    dist.all_reduce = all_reduce


def test_a_healthy_pair_passes():
    results = call(results_of_pair, forbid_nvlink, gpus=4)
    assert [(it.member, it.error, it.has_run) for it in results] == [(m, "", True) for m in MEMBERS]
    assert all(it.seconds > 0 for it in results)


def lose_interface():
    os.environ["NCCL_SOCKET_IFNAME"] = "=gone0"


def test_a_node_without_its_interface_reports_nccls_error():
    (result,) = call(results_of_pair, lose_interface, 1, gpus=4)
    assert result.has_run
    assert "invalid usage" in result.error


def break_link():
    def all_reduce(data, plain=dist.all_reduce):
        ctypes.CDLL(None).stub_network_error(None)
        plain(data)

    dist.all_reduce = all_reduce


def test_a_link_that_breaks_fails_the_pair():
    (result,) = call(results_of_pair, break_link, 1, gpus=4)
    assert result.has_run
    assert "network error" in result.error


def fill_gpu():
    patch.object(torch.cuda, "mem_get_info", lambda: (1 << 20, 80 << 30)).start()


def test_a_full_gpu_is_no_broken_link_and_keeps_nobody_waiting():
    results = call(results_of_pair, fill_gpu, gpus=4)
    assert not any(it.has_run for it in results)
    assert results[0].error.startswith("node1/1 cannot take part: GPU 0 has 1 MiB free")
