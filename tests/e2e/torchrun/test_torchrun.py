"""Real agents of torchrun, with everstep and with a plain script."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.torchrun.endless import PACED, node_variables
from tests.e2e.torchrun.jobs import SECONDS, until
from tests.integration.store.servers import etcd_members, free_ports
from tests.support.launcher import launch, lose

TORCHRUN = (sys.executable, "-m", "torch.distributed.run")


def test_a_job_loses_an_agent_and_is_saved_by_a_signal(job):
    elastic_job(job, comes_back=False)


@pytest.mark.chaos
def test_a_new_round_of_torchrun_loses_no_step(job, monkeypatch):
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    elastic_job(job, comes_back=True)


def elastic_job(job, comes_back):
    job.write(nodes=3)
    (port,) = free_ports(1)
    with ExitStack() as held:

        def start(node):
            # Ranks follow the addresses.
            options = (
                f"--nnode=2:3 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port} --rdzv-id a "
                f"--local-addr 127.0.0.{node + 1} "
                f"--rdzv-conf is_host={not node},last_call_timeout=100 -m everstep"
            )
            command = *TORCHRUN, *options.split(), *job.words
            return held.enter_context(job.launch(f"node{node}", *command))

        agents = [start(node) for node in range(3)]
        job.trains_on(0, 1, 2)
        lose(agents.pop(1))
        job.trains_on(0, 2)
        if comes_back:
            agents.append(start(1))
            job.trains_on(0, 1, 2)
        for agent in agents:
            agent.process.terminate()
        for agent in agents:
            agent.process.wait(SECONDS)
        until(lambda: not any(agent.left_over() for agent in agents))
    outcomes = [each["outcome"] for each in job.entries("finish")]
    assert outcomes == ["saved"] * (1 + comes_back), job.logs()
    job.check_like_stock()


@pytest.mark.chaos
def test_one_process_starts_all_ranks_of_a_node_and_a_stop_is_not_restarted(job, monkeypatch):
    for name, value in node_variables(gpus=2).items():
        monkeypatch.setenv(name, value)
    line = (
        "--standalone --local-addr 127.0.0.1 --nproc-per-node 2 --max-restarts 1 -m everstep "
        f"megatron --run-dir {job.run_dir} --set megatron.max_snapshot_overhead=null {PACED}"
    )
    with job.launch("node0", *TORCHRUN, *line.split(), *job.arguments()) as agent:
        job.trains_on(0)
        subprocess.run(["everstep", "stop", job.run_dir], check=True)
        assert agent.process.wait(SECONDS) == 0, job.logs()
    assert "everstep stop was called" in (job.folder / "node0.out").read_text()
    assert [each["workers"] for each in job.entries("start")] == [2]
    assert not job.entries("restart")


@pytest.mark.chaos
def test_ranks_of_a_plain_script_stay_with_their_nodes(tmp_path):
    script = Path(__file__).with_name("ddp.py")
    with etcd_members(tmp_path, 1) as (endpoint,), ExitStack() as held:

        def start(name):
            words = (
                f"--nnodes 2:3 --max-restarts 9 --rdzv-backend everstep --rdzv-endpoint {endpoint} "
                f"--rdzv-id a --rdzv-conf name={name},last_call_timeout=1,lease_seconds=5 "
                f"{script} {tmp_path}/enough"
            )
            return held.enter_context(launch(words.split(), TORCHRUN))

        def have_ranks(*agents):
            for rank, agent in enumerate(agents):
                said = next(line for line in agent.output if line.startswith("rank "))
                assert said == f"rank {rank} of {len(agents)}\n"

        have_ranks(x := start("x"), y := start("y"))
        have_ranks(x, y, a := start("a"))
        lose(x)
        have_ranks(a, y)
        have_ranks(a, y, b := start("b"))
        (tmp_path / "enough").touch()
        assert [agent.process.wait(SECONDS) for agent in (a, y, b)] == [0, 0, 0]
