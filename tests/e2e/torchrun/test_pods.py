"""Nodes that are started as pods are, with variables PET_*."""

import os
import subprocess
from contextlib import ExitStack

import pytest

from everstep.elastic.faults.network import NetworkRefused, check_network
from tests.e2e.torchrun.jobs import SECONDS, Job
from tests.integration.store.servers import etcd_members
from tests.own_loop.jobs.paced import PACED
from tests.support.launcher import launch

pytestmark = pytest.mark.chaos


def pod(job, node, nodes, master="127.0.0.1", inside=()):
    variables = f"PET_NNODES={nodes} PET_NODE_RANK={node} PET_MASTER_ADDR={master}".split()
    return launch(["agent", "--torchrun", *job.words], (*inside, "env", *variables, *PACED))


def codes(pods):
    return [each.process.wait(SECONDS) for each in pods]


@pytest.mark.parametrize("is_private", [True, False])
def test_a_pod_is_evicted_and_replaced_and_all_are_suspended(tmp_path, is_private):
    with ExitStack() as held:
        endpoints = [] if is_private else list(held.enter_context(etcd_members(tmp_path, 1)))
        job = Job(tmp_path).write(replicas=3, store={"endpoints": endpoints})
        pods = [held.enter_context(pod(job, node, 3)) for node in range(3)]
        job.trains_on(0, 1, 2)
        pods[0].process.terminate()
        assert codes(pods[:1]) == [5]
        pods[0] = held.enter_context(pod(job, 0, 3))
        job.trains_on(0, 1, 2)
        for each in pods:
            each.process.terminate()
        assert codes(pods) == [18, 18, 18], job.logs()

        job.write(steps=len(job.steps()) + 3, store={"endpoints": endpoints})
        pods = [held.enter_context(pod(job, node, 2)) for node in range(2)]
        assert codes(pods) == [0, 0], job.logs()
    assert not [each for each in job.entries("failure") if each["placed"]]
    job.check_like_calm()


@pytest.mark.parametrize("network", ["fast", "10.2.0.0/24"])
def test_all_goes_over_the_network_that_is_named(tmp_path, network):
    try:
        check_network()
    except NetworkRefused as error:
        pytest.skip(str(error))

    def run(command):
        return subprocess.check_output(command.split(), text=True)

    job = Job(tmp_path).write(steps=5, cluster={"network": network})
    hosts = [f"everstep-{os.getpid()}-{node}" for node in range(2)]
    with ExitStack() as held:
        for host in hosts:
            run(f"ip netns add {host}")
            held.callback(run, f"ip netns delete {host}")
            run(f"ip -n {host} link set lo up")
        for number, wire in enumerate(("slow", "fast"), start=1):
            run(f"ip -n {hosts[0]} link add {wire} type veth peer name {wire} netns {hosts[1]}")
            for node, host in enumerate(hosts):
                run(f"ip -n {host} address add 10.{number}.0.{node + 1}/24 dev {wire}")
                run(f"ip -n {host} link set {wire} up")
        # Some kernels cannot slow a link down; the counters tell all the same.
        slowed = f"tc -n {hosts[1]} qdisc add dev slow root tbf rate 64kbit burst 4k latency 1s"
        print(subprocess.run(slowed.split(), capture_output=True))
        pods = [
            held.enter_context(pod(job, node, 2, "10.1.0.1", ("ip", "netns", "exec", host)))
            for node, host in enumerate(hosts)
        ]
        assert codes(pods) == [0, 0], job.logs()
        slow, fast = (
            int(run(f"ip netns exec {hosts[1]} cat /sys/class/net/{wire}/statistics/tx_bytes"))
            for wire in ("slow", "fast")
        )
    print(f"bytes over the slow network {slow}, over the fast one {fast}")
    assert slow < 3000 and fast > 1_000_000
