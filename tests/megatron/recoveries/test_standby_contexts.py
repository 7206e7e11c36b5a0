"""A standby outlives its rank, and holds a CUDA context while the rank can spare the memory."""

import os
from functools import partial
from pathlib import Path

import psutil
import pytest

from everstep.elastic.protocol.bans import STANDBY_CONTEXTS
from everstep.trainer.tools.emulator import memory, start_costs
from everstep.trainer.worker.standby_context import KEPT_CONTEXT
from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.oracle import FOCAL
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

    def running(acts, faults=(), flags=FLAGS, extra="", patch=None, **options):
        expected = stock(*flags, ranks=2, **options)
        monkeypatch.setenv(start_costs.LEDGER, str(tmp_path / "ledger"))
        monkeypatch.setenv(memory.SIZE, str(512 * MIB))
        monkeypatch.setenv(memory.CONTEXT_SIZE, str(CONTEXT))
        patches = [partial(act_before_steps, acts), *filter(None, [patch])]
        job = run_job(
            tmp_path, *flags, extra, faults=faults, settings=SETTINGS, patches=patches, **options
        )
        check_same_bits(job, expected)
        return job

    return running


def act_before_steps(acts):
    from everstep.trainer.rank.steps import StepCoordinator
    from everstep.trainer.worker import context_policy

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        if steps._assignment.rank == 1:
            start_costs.record(f"step-{number}")
            acts.get(number, lambda _: None)(steps)
        begin(steps, number)

    StepCoordinator.step_begins = beginning
    context_policy.MIN_MARGIN_BYTES = MARGIN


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


def allow_one_context():
    """A patch: the GPUs are in exclusive-process mode."""
    create = memory.create_context

    def creating():
        if os.getpid() not in memory._reported and memory._used_by_others():
            start_costs.record("refused")
            raise RuntimeError("CUDA error: CUDA-capable device(s) is/are busy or unavailable")
        create()

    memory.create_context = creating


def await_refusals(_steps):
    until(lambda: Path(os.environ[start_costs.LEDGER]).read_text().count("refused") >= 2)


@pytest.mark.chaos
def test_a_gpu_that_allows_one_context_recovers_from_a_kill(run):
    job = run({6: await_refusals}, [KILL], patch=allow_one_context)
    (failure,) = job.entries("failure")
    assert "killed by SIGKILL" in failure["evidence"]
    assert not job.entries("bans")
    assert job.processes[0][0] == job.processes[-1][0]


def blind_standby(steps):
    """What follows comes between two of the standby's looks at the free memory."""
    await_context(steps)
    if steps._assignment.plan.generation == 1:
        siblings = psutil.Process().parent().children()
        next(it for it in siblings if "standby" in " ".join(it.cmdline())).suspend()


def jump(steps):
    blind_standby(steps)
    fill_up(steps)


def peak_in(event, after):
    """A patch: from step `after` on, the first such event needs all of rank 1's GPU."""
    import torch

    from everstep.trainer.rank.committer import Committer
    from everstep.trainer.rank.steps import StepCoordinator

    owner = StepCoordinator if hasattr(StepCoordinator, event) else Committer
    plain = getattr(owner, event)

    def peaking(steps, *arguments, **options):
        result = plain(steps, *arguments, **options)
        done = getattr(steps, "_committer", steps).done
        if steps._assignment.rank == 1 and done + 1 >= after and not hasattr(steps, "peaked"):
            steps.peaked = True
            start_costs.record("peak")
            fill_up(steps)
            torch.nn.Identity()(steps.ballast.pop())
            torch.cuda.empty_cache()
        return result

    setattr(owner, event, peaking)


def check_peak_fits(run, event, **options):
    job = run({7: blind_standby}, patch=partial(peak_in, event, 8), **options)
    assert "peak" in (job.folder / "ledger").read_text()
    assert len(job.entries("plan")) == 1


def test_a_first_evaluation_may_fill_the_gpu(run):
    check_peak_fits(run, "evaluated", flags=(*FLAGS, "--eval-iters 1 --eval-interval 8"))


@pytest.mark.chaos
def test_a_first_save_may_fill_the_gpu(run):
    check_peak_fits(run, "confirm_before_save", extra="--save saved --save-interval 8")


@pytest.mark.chaos
def test_a_larger_batch_may_fill_the_gpu(run, tmp_path_factory):
    # Megatron sizes the data set for the first batch size.
    script = tmp_path_factory.mktemp("script") / "pretrain_ramp.py"
    script.write_text(FOCAL.read_text().replace("Strides(size,", "Strides(2 * size,"))
    flags = " ".join(FLAGS).replace("--global-batch-size 8", "")
    flags = flags.replace("--global-batch-size 4", "--step-batch-size-schedule 0:4,512:8")
    check_peak_fits(run, "update_begins", flags=[flags], script=script)


@pytest.mark.chaos
def test_a_context_returns_after_a_save_that_has_left_the_margin(run):
    job = run({3: await_context, 11: await_context}, extra="--save saved --save-interval 4")
    assert len(contexts_since(job, 0)) == 2


@pytest.mark.chaos
def test_a_sudden_lack_of_memory_beside_a_context_is_not_held_against_the_job(run):
    job = run({8: jump})
    assert not job.entries("failure") and not job.entries("quarantined")
    bans = {ban.get("feature") for entry in job.entries("bans") for ban in entry["bans"]}
    assert bans == {STANDBY_CONTEXTS}
    assert len(job.entries("plan")) == 2
