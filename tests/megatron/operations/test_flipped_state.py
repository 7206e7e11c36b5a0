"""A bit that flips in the optimizer's state is undone, and a script's own edits are left alone."""

import random
from functools import partial
from pathlib import Path

import pytest

from tests.gpu.stock_megatron.oracle import FOCAL
from tests.megatron.support.commands import everstep
from tests.megatron.support.jobs import EVERY_STEP, TINY, check_same_bits, run_job
from tests.megatron.support.reruns import anomalies

EDITING = """
import runpy
import torch
from megatron.training import training

def train_step(step, data, model, optimizer, *args, plain=training.train_step, **kwargs):
    weights = [it for group in optimizer.param_groups for it in group["params"]]
    weight = next(it for it in weights if it.numel() > 1 and it.abs().min() > 0).view(-1)
    with torch.no_grad():
        exec({edits!r}.get(kwargs["iteration"], ""))
    return plain(step, data, model, optimizer, *args, **kwargs)

training.train_step = train_step
if __name__ == "__main__":
    runpy.run_path({focal!r}, run_name="__main__")
"""


def editing(folder, edits):
    """Return a script that runs a statement on a master `weight` before some steps."""
    (script := folder / "editing.py").write_text(EDITING.format(edits=edits, focal=str(FOCAL)))
    return script


def flip(step, bit=25):
    target = {"replica": 1, "slot": 0}
    return {"at_step": step, "kind": "bitflip", "target": target, "args": {"bit": bit}}


def resumed(job):
    return [(plan["state_source"], plan["resume_step"]) for plan in job.entries("plan")[1:]]


def test_the_job_recovers_from_the_snapshot_before_a_flip(stock, tmp_path):
    job = run_job(tmp_path, *TINY, faults=[flip(4, bit=0)], settings=[EVERY_STEP])

    assert anomalies(job) == [(4, "transient", "rollback", "node0/1")], job.run.output
    assert "bit 0 of a float32 value in the optimizer's state changed on rank 1" in job.run.output
    # Nothing shows whether the snapshot after iteration 4 was copied before the bit flipped.
    assert [step for _, step in resumed(job)] == [3]
    assert not job.entries("failure")
    check_same_bits(job, stock(*TINY, ranks=2))


def flip_at_snapshot():
    """A patch: a bit flips on rank 1 just before the snapshot after iteration 4, which has it."""
    from everstep.trainer.features.snapshots.snapshots import Snapshots
    from everstep.trainer.rank.steps import StepCoordinator

    seen = []

    def step_begins(steps, step, plain=StepCoordinator.step_begins):
        seen[:] = [steps]
        plain(steps, step)

    def take(snapshots, step, *args, plain=Snapshots.take):
        import torch

        if step == 3 and (seen[0]._assignment.plan.generation, seen[0]._assignment.rank) == (1, 1):
            tensors = seen[0]._committer.state.optimizer.updated_tensors()
            next(it for it in tensors if it.numel()).data.view(-1).view(torch.int32)[0] ^= 1 << 25
        plain(snapshots, step, *args)

    StepCoordinator.step_begins, Snapshots.take = step_begins, take


@pytest.mark.chaos
def test_no_snapshot_with_a_flip_is_loaded(stock, tmp_path):
    job = run_job(tmp_path, *TINY, settings=[EVERY_STEP], patches=[flip_at_snapshot])
    assert resumed(job) == [("peers", 3)], job.run.output
    check_same_bits(job, stock(*TINY, ranks=2))


def flip_at_save(is_during):
    """A patch: a bit flips on rank 1, just before the save of iteration 4 or as that begins."""
    from everstep.trainer.features.checkpoints.saves import RankSaver
    from everstep.trainer.rank.steps import StepCoordinator

    def flipping(steps):
        import torch

        if (steps._assignment.plan.generation, steps._assignment.rank, steps._committer.done) == (
            1,
            1,
            3,
        ):
            tensors = steps._committer.state.optimizer.updated_tensors()
            next(it for it in tensors if it.numel()).data.view(torch.int32)[0] ^= 1 << 25

    seen = []

    def step_logged(steps, *args, plain=StepCoordinator.step_logged):
        plain(steps, *args)
        seen[:] = [steps]
        if not is_during:
            flipping(steps)

    def begin(saver, *args, plain=RankSaver.begin, **kwargs):
        plain(saver, *args, **kwargs)
        if is_during:
            flipping(*seen)

    StepCoordinator.step_logged, RankSaver.begin = step_logged, begin


@pytest.mark.chaos
@pytest.mark.parametrize("is_during", [False, True])
def test_no_checkpoint_with_a_flip_is_loaded(stock, tmp_path, is_during):
    job = run_job(
        *(tmp_path, *TINY, "--save saved --save-interval 2"),
        settings=["megatron.snapshots=false"],
        patches=[partial(flip_at_save, is_during)],
    )
    assert resumed(job) == [("checkpoint", 2)], job.run.output
    check_same_bits(job, stock(*TINY, ranks=2))


@pytest.mark.chaos
def test_a_job_that_keeps_no_state_only_reports_a_flip(tmp_path):
    job = run_job(tmp_path, *TINY, faults=[flip(3, bit=0)], settings=["megatron.snapshots=false"])
    assert anomalies(job) == [(3, "transient", "continue", "node0/1")], job.run.output
    assert (job.run.summary["outcome"], resumed(job)) == ("completed", [])


@pytest.mark.chaos
def test_a_scripts_own_edits_cost_no_recovery(tmp_path):
    edits = "weight[0] *= 4", "weight.data[0] *= 0.9", "weight.data[0] *= -1", "weight.data.mul_(2)"
    job = run_job(tmp_path, *TINY, script=editing(tmp_path, dict(enumerate(edits, 1))))
    assert (job.run.summary["outcome"], resumed(job)) == ("completed", []), job.run.output
    assert not anomalies(job)


@pytest.mark.chaos
def test_edits_that_equal_flips_cost_only_one_recovery(tmp_path):
    script = editing(tmp_path, dict.fromkeys([3, 5], "weight.data.view(torch.int32)[0] ^= 1"))
    job = run_job(tmp_path, *TINY, script=script)
    assert (job.run.summary["outcome"], len(resumed(job))) == ("completed", 1), job.run.output
    assert "the script itself probably does that" in job.run.output
    assert job.entries("check_off") and not job.entries("gpu_proven")
    status = everstep("status", job.run.directory)
    assert "wrong result" not in status.output and status.exit_code == 0


def flip_in_every_step(watched):
    """A patch: any bit of any tensor flips after each update, and is put right before the next."""
    from everstep.trainer.features.numerics.sums import bit_sums
    from everstep.trainer.features.numerics.sums.flips import Flips
    from everstep.trainer.rank.steps import StepCoordinator

    chance, flipped = random.Random(0), []

    def toggle():
        import torch

        tensor, element, bit = flipped
        tensor.data.view(-1).view(torch.uint8)[4 * element + bit // 8] ^= 1 << bit % 8

    def step_begins(steps, step, plain=StepCoordinator.step_begins):
        plain(steps, step)
        tensors = steps._committer.state.optimizer.updated_tensors()
        tensor = chance.choice([it for it in tensors if it.is_cuda and it.numel()])
        flipped[:] = tensor, chance.randrange(tensor.numel()), step % 32
        toggle()

    def update_begins(steps, plain=StepCoordinator.update_begins):
        plain(steps)
        toggle()

    def note(flips, found, step, sound_before):
        with Path(f"found-{flips._assignment.rank}").open("a") as file:
            print(step, found.bit, file=file)

    StepCoordinator.step_begins, StepCoordinator.update_begins = step_begins, update_begins
    Flips._answer, bit_sums.WATCHED = note, watched


@pytest.mark.chaos
@pytest.mark.parametrize(("engine", "watched"), [(False, 128), (True, 4)])
def test_all_of_35_flips_are_found_before_the_next_update(tmp_path, engine, watched):
    """A fused optimizer's tensors need not be watched for that."""
    flags = *TINY, "--train-iters 35"
    patches = [partial(flip_in_every_step, watched)]
    job = run_job(tmp_path, *flags, patches=patches, transformer_engine=engine)
    for rank in 0, 1:
        found = (tmp_path / f"found-{rank}").read_text().splitlines()
        assert found == [f"{step} {step % 32}" for step in range(35)], job.run.output
