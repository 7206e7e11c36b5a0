"""A job in an allocation: each node has its own command, agent, controller and etcd."""

import signal

import pytest

from everstep.elastic.snapshots.files import newest_on_disk
from tests.e2e.torchrun.jobs import SECONDS, Job, until
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.harm.oracle import no_harm
from tests.hosts.forked import ForkedNodes
from tests.megatron.support import PROGRAMS
from tests.megatron.support.nodes import environment
from tests.support.launcher import lose

__all__ = ["environment"]

FLAGS = (SMALL, TUNED, LOCAL_LAYERS, "--train-iters 8")
SCRIPT = PROGRAMS / "pretrain_held.py"


def start(site, job, node, nodes=3, flags=""):
    """A node of a job with two ranks."""
    spares = f"--set cluster.spare_devices={nodes - 2}"
    # The held rank must not count as hung before the test has acted.
    patient = "--set health.progress_floor_seconds=120"
    line = (
        f"megatron --nnodes {nodes} --nproc-per-node 1 --node-rank {node} "
        f"--master-addr {site.master} {spares} {patient} --run-dir {job.run_dir} {SCRIPT} "
        f"{' '.join(FLAGS)} {flags}"
    )
    return site.launch(node, line.split())


@pytest.mark.chaos
def test_a_spare_node_continues_from_the_buddy_of_a_killed_agent(stock, tmp_path, request):
    expected = stock(*FLAGS, ranks=2).losses
    request.getfixturevalue("environment")
    job = Job(tmp_path)
    with ForkedNodes(3, tmp_path) as site:
        hosts = [start(site, job, node) for node in range(3)]

        def is_held_with_a_spare():
            assert all(host.process.poll() is None for host in hosts), job.logs()
            if not (tmp_path / "held").exists():
                return False
            return (
                len({each["node"] for each in job.entries("workers_ready") if each["ready"]}) == 3
            )

        until(is_held_with_a_spare, job.logs)
        lose(hosts.pop(1))
        assert [host.process.wait(SECONDS) for host in hosts] == [0, 0], job.logs()
    last = job.entries("plan")[-1]
    assert (last["action"], last["state_source"], last["lost_steps"]) == ("SWAP_SPARE", "peers", 0)
    assert last["snapshot"] >= 1
    assert [line["loss"] for line in job.steps()] == expected


@pytest.mark.parametrize(
    "then", ["SIGTERM", pytest.param("node 0 returns", marks=pytest.mark.chaos)]
)
def test_the_survivor_of_two_nodes_saves_and_the_next_launch_loses_no_step(
    stock, tmp_path, request, then
):
    expected = stock(*FLAGS, ranks=2).losses
    request.getfixturevalue("environment")
    job, save = Job(tmp_path), tmp_path / "save"
    with ForkedNodes(2, tmp_path) as site, no_harm(tmp_path, job.run_dir, f"--save {save}"):

        def launch(node):
            return start(site, job, node, 2, f"--save {save} --save-interval 100")

        first, survivor = launch(0), launch(1)
        until(lambda: (tmp_path / "held").exists() and job.steps(), job.logs)
        lose(first)
        if then == "SIGTERM":
            survivor.process.send_signal(signal.SIGTERM)
            assert survivor.process.wait(SECONDS) == 5, job.logs()
        else:
            first = launch(0)
            until((job.run_dir / "allocations/1/survivors/1").exists, job.logs)
        saved = newest_on_disk(str(save)).step
        assert saved >= job.steps()[-1]["step"]
        hosts = (launch(0), launch(1)) if then == "SIGTERM" else (first, survivor)
        assert [host.process.wait(SECONDS) for host in hosts] == [0, 0], job.logs()
    # Either node may be the one that records the outcome.
    assert (tmp_path / "node0.out").read_text().count("\ncompleted: ") == 1
    assert job.entries("plan")[-1]["resume_step"] == saved + 1
    losses = {line["step"]: line["loss"] for line in job.steps()}
    assert losses.items() <= dict(enumerate(expected)).items()
    assert losses.keys() >= set(range(saved + 1, len(expected)))
