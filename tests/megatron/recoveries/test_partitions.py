"""The nodes of one machine are in network namespaces, and lose their links."""

import contextlib
import os
import re
import signal
import subprocess
from functools import partial
from pathlib import Path

import pytest

from everstep.elastic.faults.network import NetworkRefused, check_network
from everstep.trainer.launch.exit_codes import ExitCode
from tests.e2e.torchrun.jobs import SECONDS
from tests.emulator import tcp_nccl
from tests.megatron.support.background import OWN_ETCD
from tests.support.cli import call_on_job
from tests.support.launcher import wait_until_gone

pytestmark = pytest.mark.chaos

BOTH = "node0/0", "node1/0"


@pytest.fixture(autouse=True)
def _network():
    try:
        check_network()
    except NetworkRefused as refused:
        pytest.skip(str(refused))


def start_two_nodes(job, *flags, **health):
    job.configure(*flags, nodes=2, store=OWN_ETCD, faults={"partitions": True}, health=health)
    over_tcp = partial(tcp_nccl.install_with, tcp_nccl.variables(job.folder / "nccl"))
    launcher = job.start("run", patches=[over_tcp])
    job.trains_with(*BOTH)
    return launcher


def interfaces(pid):
    """The network interfaces that a process sees. One that has ended sees none."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return set(re.findall(r"^ *(\S+):", Path(f"/proc/{pid}/net/dev").read_text(), re.M))
    return set()


def names_of_networks(pids):
    """The names that `ip netns` has for the network namespaces of these processes."""
    commands = (["ip", "netns", "identify", str(pid)] for pid in pids)
    answers = (subprocess.run(each, capture_output=True, text=True) for each in commands)
    return {name for answer in answers for name in answer.stdout.split()}


def isolate(launcher, state):
    """With "on", nothing passes between the nodes, although both still reach etcd."""
    inside = "nsenter", f"--net=/proc/{launcher.process.pid}/ns/net"
    for node in range(2):
        isolated = "type", "bridge_slave", "isolated", state
        subprocess.run([*inside, "ip", "link", "set", f"node{node}", *isolated], check=True)


def test_a_node_that_is_cut_off_commits_nothing_and_comes_back(job, stock):
    launcher = start_two_nodes(job)

    call_on_job(job, "inject partition --node 1 --yes")
    job.trains_with("node0/0")
    call_on_job(job, "inject heal --node 1")
    job.trains_with(*BOTH)

    run = job.end(launcher)
    assert run.exit_code == ExitCode.SAVED and run.summary["lost_steps"] == 0, run.output
    assert [entry["kind"] for entry in job.entries("failure")] == ["node_lost"]
    log = (job.run_dir / "logs/agent1.log").read_text()
    (committed,) = re.findall(r"continued without node 1, .* committed was (-?\d+)\.", log)
    assert int(committed) <= job.entries("plan")[1]["resume_step"]
    job.check_losses(stock)


def test_nodes_that_cannot_reach_each_other_for_a_while_blame_nobody(job, stock):
    # If the cut finds the ranks between two iterations, only Megatron's timeout ends their wait.
    launcher = start_two_nodes(job, "--distributed-timeout-minutes 1", progress_floor_seconds=4)

    isolate(launcher, "on")
    job.wait_for(lambda: job.entries("hang"))
    isolate(launcher, "off")

    job.trains_with(*BOTH)
    run = job.end(launcher)
    assert run.exit_code == ExitCode.SAVED and run.summary["lost_steps"] == 0, run.output
    assert not job.entries("failure")
    job.check_losses(stock)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_nothing_is_left_of_the_network_however_the_job_ends(job, number):
    before = interfaces(os.getpid())
    launcher = start_two_nodes(job)
    call_on_job(job, "inject partition --node 1 --yes")
    job.trains_with("node0/0")
    processes = [launcher.process.pid, *launcher.descendants()]
    made = set().union(*map(interfaces, processes)) - before
    assert made and names_of_networks(processes) <= names_of_networks([os.getpid()])

    launcher.process.send_signal(number)

    # A namespace without a name ends with the last process in it.
    assert wait_until_gone(processes, SECONDS) == []
    run = job.finish(launcher)
    assert run.exit_code == (ExitCode.SAVED if number is signal.SIGINT else -number), run.output
    assert not run.left_over and not made & interfaces(os.getpid())
