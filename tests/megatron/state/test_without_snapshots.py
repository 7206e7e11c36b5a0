"""A job that can take no snapshots still runs, and recovers from Megatron's checkpoints."""

import signal
from functools import partial

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support import PROGRAMS
from tests.megatron.support.commands import everstep
from tests.megatron.support.disturbances import signal_the_job, wait_for_growth
from tests.megatron.support.flags import SHARDED
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.numbered import SCRIPT
from tests.megatron.support.without_a_spare import FLAGS

ODD_STATE = PROGRAMS / "pretrain_odd_state.py"
TURNED_OFF = {"settings": ["megatron.snapshots=false"], "transformer_engine": True}
RARE_SAVES = "--save saved --save-interval 100"


def test_the_ranks_find_that_a_snapshot_cannot_hold_their_state(stock, tmp_path):
    flags = SMALL, "--train-iters 9 --eval-iters 0 --save saved --save-interval 3"
    flags += ("--ckpt-format torch --optimizer sgd",)
    options = {"script": ODD_STATE, "transformer_engine": True}
    job = run_job(tmp_path, *flags, gpus=1, faults=[kill(8, "backward", heal_at_step=0)], **options)
    check_same_bits(job, stock(*flags, **options))
    last = job.entries("plan")[-1]
    assert (last["state_source"], last["resume_step"]) == ("checkpoint", 6)
    assert (
        job.run.output.count("No snapshots are taken, because the optimizer's state 'counts'") == 1
    )
    assert not job.entries("script_error")
    assert "none, because the optimizer's state" in everstep("status", job.run.directory).output


@pytest.mark.chaos
def test_a_stop_saves_a_checkpoint_from_which_the_job_resumes(stock, tmp_path):
    flags = SMALL, TUNED, RARE_SAVES
    run = partial(run_job, tmp_path, *flags, **TURNED_OFF)
    first = run(patches=[partial(signal_the_job, 2, signal.SIGTERM)])
    assert (first.run.summary["outcome"], len(first.run.steps)) == ("saved", 3), first.run.output
    assert "No snapshots are taken, because megatron.snapshots is false" in first.run.output
    check_same_bits(run(), stock(*flags, ranks=2, transformer_engine=True))


@pytest.mark.chaos
def test_the_job_shrinks_from_a_checkpoint_and_saves_one_before_it_grows(stock, tmp_path):
    flags = FLAGS, SHARDED, "--global-batch-size 8 --train-iters 14 --save saved --save-interval 5"
    job = run_job(
        tmp_path,
        *flags,
        script=SCRIPT,
        faults=[kill(6, "backward", 1, heal_at_step=7)],
        patches=[partial(wait_for_growth, 11)],
        **TURNED_OFF,
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    _, shrunk, grown = job.entries("plan")
    assert (len(shrunk["degrees"]), shrunk["resume_step"]) == (1, 5)
    assert (grown["state_source"], grown["lost_steps"]) == ("checkpoint", 0)
    assert "snapshot" not in grown["reason"]
    reference = stock(*flags, ranks=2, script=SCRIPT, transformer_engine=True)
    assert [line["loss"] for line in job.run.steps] == pytest.approx(reference.losses, abs=1e-5)


@pytest.mark.chaos
def test_the_dry_run_says_that_a_job_that_saves_logits_gets_no_snapshots(tmp_path):
    flags = SMALL, TUNED, RARE_SAVES, "--logits-save-dir logits"
    job = run_job(tmp_path, *flags, options="--dry-run", transformer_engine=True)
    assert "# No snapshots are taken, because --logits-save-dir" in job.run.output
