"""Megatron jobs whose ranks must find each other across real hosts."""

import re

import pytest

from tests.hosts.jobs import HostedJob


def resolve_own_names_to_loopback(hosts):
    """As the /etc/hosts of Debian and Ubuntu does."""
    for node in hosts.nodes:
        others = [(f"n{each}", hosts.address(each)) for each in hosts.nodes if each != node]
        hosts.set_names(node, [(f"n{node}", "127.0.1.1"), *others])


def halts_without_shrinking(job):
    """Returns the job's last line."""
    assert [job.exit_code(node) for node in job.hosts.nodes] == [3, 3], job.logs()
    assert not job.ticks(0) and not job.ticks(1)
    return job.output(0).splitlines()[-1]


def test_job_trains_on_all_nodes_although_their_own_names_resolve_to_loopback(tmp_path):
    with HostedJob(tmp_path, 2) as job:
        resolve_own_names_to_loopback(job.hosts)
        job.use_megatron()
        job.start()
        job.trains()
        assert len(job.files.entries("plan")) == 1
        assert (
            "No early fork server" not in (job.files.run_dir / "logs/fork_server0.log").read_text()
        )


@pytest.mark.chaos
def test_snapshots_take_the_fast_network_and_the_job_says_once_what_a_lost_node_costs(tmp_path):
    with HostedJob(tmp_path, 2) as job:
        for node in job.hosts.nodes:
            job.hosts.limit_rate(node, "eth0", "20mbit")
        job.use_megatron("--train-iters 12 --global-batch-size 2")
        job.start()
        assert [job.exit_code(node) for node in job.hosts.nodes] == [0, 0], job.logs()
    assert re.findall(r"over (\w+) at .* losing a node costs", job.output(0)) == ["ib0"]


@pytest.mark.chaos
def test_new_run_halts_with_both_addresses_if_gloo_cannot_connect(tmp_path):
    with HostedJob(tmp_path, 2) as job:
        job.environment["GLOO_SOCKET_IFNAME"] = "lo"
        job.use_megatron()
        job.start()
        said = halts_without_shrinking(job)
    assert "(10.1.0.1" in said and "cannot connect to 127.0.0.1, so set cluster.network" in said


@pytest.mark.chaos
def test_new_run_halts_with_both_addresses_if_a_firewall_hides_its_etcd(tmp_path):
    with HostedJob(tmp_path, 2, "health.spawn_timeout_seconds=90") as job:
        for node in job.hosts.nodes:
            job.hosts.firewall(node, "eth0", "22,29500")
        job.use_megatron()
        job.start()
        said = halts_without_shrinking(job)
    assert said.startswith(
        "halted: n1 (10.1.0.11) cannot connect to the job's etcd on n0 (10.1.0.10). "
        "Set cluster.network"
    )
