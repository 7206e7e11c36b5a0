"""A standby outlives its rank, and holds a CUDA context while the rank can spare the memory."""

from functools import partial

import psutil
import pytest

from everstep.elastic.protocol.bans import STANDBY_CONTEXTS
from everstep.trainer.emulator import memory, start_costs
from everstep.trainer.megatron_loop.worker.succession import KEPT_CONTEXT
from tests.e2e.torchrun.jobs import until
from tests.megatron.support.jobs import EVERY_STEP, TINY, check_same_bits, kill, run_job

FLAGS = *TINY, "--train-iters 16"
SETTINGS = EVERY_STEP, "parallel.min_replicas=2"
KILL = kill(8, "backward", replica=1, heal_at_step=0)
MIB = 1 << 20
CONTEXT = 64 * MIB
MARGIN = 4 * CONTEXT


@pytest.fixture
def run(tmp_path, monkeypatch, stock):
    """Run a job that must end with stock's bits. Rank 1 calls `acts[step]` before these steps."""
    expected = stock(*FLAGS, ranks=2)

    def running(acts, faults=()):
        monkeypatch.setenv(start_costs.LEDGER, str(tmp_path / "ledger"))
        monkeypatch.setenv(memory.SIZE, str(512 * MIB))
        monkeypatch.setenv(memory.CONTEXT_SIZE, str(CONTEXT))
        patches = [partial(act_before_steps, acts)]
        job = run_job(tmp_path, *FLAGS, faults=faults, settings=SETTINGS, patches=patches)
        check_same_bits(job, expected)
        return job

    return running


def act_before_steps(acts):
    from everstep.trainer.megatron_loop.rank.steps import StepCoordinator
    from everstep.trainer.megatron_loop.worker import context_policy

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        if steps._assignment.rank == 1:
            start_costs.record(f"step-{number}")
            acts.get(number, lambda _: None)(steps)
        begin(steps, number)

    StepCoordinator.step_begins = beginning
    context_policy.CONTEXT_BYTES = CONTEXT


def await_context(steps):
    if steps._assignment.plan.generation == 1:
        until(memory._used_by_others)


def fill(steps, leaving):
    """Allocate so much that the rank alone would leave these bytes free."""
    import torch

    size = memory.free() + memory._used_by_others() - leaving
    vars(steps).setdefault("ballast", []).append(torch.empty(size, dtype=torch.uint8).cuda())


fill_up = partial(fill, leaving=CONTEXT // 2)


def fill_when_alone(steps):
    until(lambda: not memory._used_by_others())
    fill_up(steps)


def contexts_since(job, step):
    """The processes that made a context on rank 1's GPU after it first began `step`."""
    lines = [line.split()[:2] for line in (job.folder / "ledger").read_text().splitlines()]
    first = [name for _, name in lines].index(f"step-{step}")
    names = [name for worker, name in lines[first:] if worker == lines[first][0]]
    return [int(name.split("-")[-1]) for name in names if name.startswith("context-of-")]


def test_a_killed_rank_is_succeeded_by_its_standby_which_has_its_context(run):
    job = run({7: await_context}, [KILL])
    successor = job.processes[-1][1]
    assert contexts_since(job, 0)[0] == successor
    assert successor not in contexts_since(job, 8)
    (failure,) = job.entries("failure")
    assert "killed by SIGKILL" in failure["evidence"]
    log = (job.run.directory / "logs/node0-1.2.log").read_text()
    assert KEPT_CONTEXT in log and "rank 1 trains" in log


@pytest.mark.chaos
def test_on_a_full_gpu_the_standby_makes_the_only_new_context_after_the_kill(run):
    job = run({0: fill_up}, [KILL])
    successor = job.processes[-1][1]
    assert contexts_since(job, 0) == contexts_since(job, 8)
    assert contexts_since(job, 8)[0] == successor
    assert not job.entries("script_error")


@pytest.mark.chaos
def test_a_standby_gives_way_for_good_to_memory_that_grows_late(run):
    grow = partial(fill, leaving=MARGIN // 2)
    job = run({7: await_context, 8: grow, 9: fill_when_alone})
    assert len(job.entries("plan")) == 1
    assert len(contexts_since(job, 0)) == 1


def jump(steps):
    """Fill the GPU between two looks of the standby."""
    await_context(steps)
    if steps._assignment.plan.generation == 1:
        siblings = psutil.Process().parent().children()
        next(it for it in siblings if "standby" in " ".join(it.cmdline())).suspend()
    fill_up(steps)


@pytest.mark.chaos
def test_a_sudden_lack_of_memory_beside_a_context_is_not_held_against_the_job(run):
    job = run({8: jump})
    assert not job.entries("failure") and not job.entries("quarantined")
    bans = {ban.get("feature") for entry in job.entries("bans") for ban in entry["bans"]}
    assert bans == {STANDBY_CONTEXTS}
    assert len(job.entries("plan")) == 2
