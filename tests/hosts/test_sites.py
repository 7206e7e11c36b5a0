"""Jobs start at sites whose networks differ, or say why they cannot.

These run a command without hooks. tests/megatron/recoveries/test_on_real_hosts.py has Megatron's.
"""

import pytest

from tests.hosts.jobs import HostedJob

ONLY_SSH_AND_TORCHRUN = "22,29500"
SOON = "health.spawn_timeout_seconds=60"


def addresses(job):
    return [card["host"] for card in job.files.membership(1)["cards"]]


@pytest.mark.chaos
def test_job_takes_the_network_that_is_named_for_gloo(tmp_path):
    with HostedJob(tmp_path, 2) as job:
        for node in job.hosts.nodes:
            job.hosts.firewall(node, "eth0", ONLY_SSH_AND_TORCHRUN)
        job.environment["GLOO_SOCKET_IFNAME"] = "ib0"
        job.start()
        job.trains()
        assert addresses(job) == [job.hosts.address(node, "ib0") for node in job.hosts.nodes]


@pytest.mark.chaos
@pytest.mark.parametrize("knows_own_ipv4", [True, False])
def test_nodes_agree_on_ipv4_if_only_the_master_knows_its_ipv6_address(tmp_path, knows_own_ipv4):
    with HostedJob(tmp_path, 3) as job:
        hosts = job.hosts
        for node in hosts.nodes:
            hosts.run(node, f"ip address add 2001:db8::1{node}/64 dev eth0 nodad")
        names = [(f"n{node}", hosts.address(node)) for node in hosts.nodes]
        hosts.set_names(0, [("n0", "2001:db8::10"), *names[0 if knows_own_ipv4 else 1 :]])
        job.start()
        job.trains()
        assert addresses(job) == [hosts.address(node) for node in hosts.nodes]


@pytest.mark.chaos
def test_node_that_cannot_reach_etcd_leaves_a_job_that_trains_without_it(tmp_path):
    with HostedJob(tmp_path, 4, SOON, "cluster.spare_devices=1") as job:
        job.hosts.unplug(3)
        job.start()
        assert job.exit_code(3) == 5, job.logs()
        job.trains()
        assert "n3 (10.1.0.13) cannot connect to the job's etcd" in job.logs()
        assert len(job.files.entries("plan")) == 1
