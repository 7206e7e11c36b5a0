"""Real agents of torchrun, with everstep and with a plain script."""

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.torchrun.jobs import SECONDS, Job, until
from tests.integration.store.servers import etcd_members, free_ports
from tests.own_loop.jobs.paced import PACED
from tests.support.launcher import launch, lose

TORCHRUN = (sys.executable, "-m", "torch.distributed.run")


def test_a_job_loses_an_agent_and_is_saved_by_a_signal(tmp_path):
    elastic_job(tmp_path, comes_back=False)


@pytest.mark.chaos
def test_a_new_round_of_torchrun_loses_no_step(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    elastic_job(tmp_path, comes_back=True)


def elastic_job(tmp_path, comes_back):
    job, (port,) = Job(tmp_path).write(replicas=3), free_ports(1)
    with ExitStack() as held:

        def start(node):
            # Ranks follow the addresses.
            options = (
                f"--nnode=2:3 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port} --rdzv-id a "
                f"--local-addr 127.0.0.{node + 1} --no-python "
                f"--rdzv-conf is_host={not node},last_call_timeout=100"
            )
            return held.enter_context(launch([*options.split(), *PACED, *job.words], TORCHRUN))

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
            agent.process.communicate(timeout=SECONDS)
        until(lambda: not any(agent.left_over() for agent in agents))
    outcomes = [each["outcome"] for each in job.entries("finish")]
    assert outcomes == ["saved"] * (1 + comes_back), job.logs()
    job.check_like_calm()


@pytest.mark.chaos
def test_a_job_that_the_user_stops_is_not_restarted_by_torchrun(tmp_path):
    job = Job(tmp_path).write(replicas=1)
    options = "--standalone --local-addr 127.0.0.1 --no-python"
    with launch([*options.split(), *PACED, *job.words], TORCHRUN) as agent:
        job.trains_on(0)
        with launch(["stop", str(job.run_dir / "config.yaml")]) as stopping:
            stopping.process.communicate(timeout=SECONDS)
        said, _ = agent.process.communicate(timeout=SECONDS)
    assert agent.process.returncode == 0 and "interrupted: everstep stop was called" in said, said


@pytest.mark.chaos
def test_a_script_is_started_once_for_all_devices_of_a_node(tmp_path):
    words = (
        "--standalone --local-addr 127.0.0.1 --nproc-per-node 4 -m everstep script --set "
        f"train.steps=3 --run-dir {tmp_path}/run examples/custom_training/my_training.py"
    )
    for end in ("are committed", "were already committed"):
        with launch(words.split(), TORCHRUN) as agent:
            said, _ = agent.process.communicate(timeout=SECONDS)
            assert agent.process.returncode == 0 and f"completed: all 3 steps {end}" in said, said
    assert [each["workers"] for each in Job(tmp_path).entries("start")] == [4]


@pytest.mark.chaos
def test_a_script_runs_on_the_hosts_that_node_rank_and_master_addr_name(tmp_path):
    with ExitStack() as held:
        hosts = [
            held.enter_context(
                launch(
                    f"script --nproc_per_node 2 --nnodes 2 --node_rank {rank} --master_addr "
                    f"127.0.0.1 --master_port 6000 --set train.steps=3 --run-dir {tmp_path}/run "
                    "examples/custom_training/my_training.py".split()
                )
            )
            for rank in range(2)
        ]
        said = "".join(host.process.communicate(timeout=SECONDS)[0] for host in hosts)
        assert [host.process.returncode for host in hosts] == [0, 0], said
    assert f"Node 1 logs to {tmp_path}/run/logs/agent1.log" in said
    assert [node_info["node"] for node_info in Job(tmp_path).membership(1)["cards"]] == [0, 1]
    assert [each["workers"] for each in Job(tmp_path).entries("start")] == [4]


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
