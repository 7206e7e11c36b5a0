"""Failures around a change of the batch size or of the blend change no bit."""

from functools import partial
from pathlib import Path

import pytest

from everstep.trainer.tools.data.batches import find_batch
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.gpu.stock_megatron.oracle import run_stock
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support.installation import PLAIN
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.numbered import SCRIPT, samples
from tests.megatron.support.saves import check_saves, fail_writes

pytestmark = pytest.mark.chaos

BY_SAMPLES = SMALL.replace("--train-iters 6", "").replace("--lr-warmup-iters 2", "")
RAMP = SMALL.replace("--global-batch-size 8", "--step-batch-size-schedule 0:4,190:8")
RAMP += f" {TUNED} --samples 40"
"""Three steps of 4 samples, and three of 8."""
SAVES = "--save saved --load saved --save-interval 100"
CORPUS = Path(__file__).parents[2] / "released/34fa3e2/corpus"
again = partial(kill, heal_at_step=0)


def test_kills_on_both_sides_of_a_change_of_the_batch_size(stock, tmp_path):
    options = {"script": SCRIPT, "transformer_engine": True}
    faults = [again(2, "backward"), again(3, "optimizer", 1), again(5, "forward")]
    job = run_job(tmp_path, RAMP, faults=faults, **options)
    check_same_bits(job, stock(RAMP, ranks=2, **options))
    assert len(job.entries("failure")) == len(faults)
    assert [line["samples"] for line in job.run.steps] == [4, 4, 4, 8, 8, 8]


def test_megatron_saves_and_exits_at_a_change_and_the_same_command_resumes(stock, tmp_path):
    """It does so with --save, also if that save is interrupted."""
    options = {"script": SCRIPT, "transformer_engine": True}
    faults = [again(2, "checkpoint", args={"during": "writing"})]
    first = run_job(tmp_path, RAMP, SAVES, faults=faults, **options)
    assert (first.run.summary["outcome"], len(first.run.steps)) == ("saved", 3), first.run.output
    assert len(first.entries("failure")) == 1
    job = run_job(tmp_path, RAMP, SAVES, faults=[again(4, "backward", 1)], **options)
    check_same_bits(job, stock(RAMP, ranks=2, **options))


def test_the_save_before_the_exit_at_a_change_is_retried(tmp_path):
    patches = [partial(fail_writes, (0, "distcp"), (0, "saved/latest_"))]
    job = run_job(tmp_path, RAMP, SAVES, patches=patches, script=SCRIPT, transformer_engine=True)
    check_saves(job, failed=[3, 3], saved=[3])


def test_the_next_phase_begins_with_the_first_sample_of_its_blend(tmp_path):
    script = tmp_path / "pretrain_blends.py"
    first_sample = "10**6 * part + int(get_args().data_path[0])"
    script.write_text(SCRIPT.read_text().replace("10**6 * part", first_sample))
    options = {"script": script, "transformer_engine": True}
    flags = (
        BY_SAMPLES,
        TUNED,
        SAVES,
        "--train-samples 56 --phase-transition-iterations 3 --split 8,1,1",
    )
    run = partial(run_job, tmp_path / "everstep", *flags, **options)
    run_plain = partial(run_stock, tmp_path / "stock", *flags, ranks=2, **options)

    fault = again(2, "checkpoint", args={"during": "writing"})
    first, before = run("--data-path 0", faults=[fault]), run_plain("--data-path 0")
    check_same_bits(first, before, outcome="saved")
    assert "Start it again with the next data blend" in first.run.output
    assert run("--data-path 0").run.summary["outcome"] == "halted"

    job, after = (
        run("--data-path 500", faults=[again(5, "backward", 1)]),
        run_plain("--data-path 500"),
    )
    assert samples(job)[24, 0] == {(500, 501), (502, 503), (504, 505), (506, 507)}
    assert samples(job) == samples(after)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [line["loss"] for line in job.run.steps] == before.losses + after.losses
    assert not bit_differences(job.ranks, after, from_step=min(job.ranks.steps))


def fail_after_the_last_save():
    """A patch: the first ranks fail once they have reported their checkpoint, but not their end."""
    from everstep.trainer.rank.committer import Committer

    leave = Committer.leave

    def leave_and_fail(self, **options):
        leave(self, **options)
        if self._assignment.plan.generation == 1:
            raise RuntimeError("a failure while the script exits")

    Committer.leave = leave_and_fail


@pytest.mark.parametrize("remedy", ["new blend", "removal"])
def test_neither_a_recovery_nor_a_requeue_reads_the_old_blend_again(tmp_path, remedy):
    for name in "web", "code":
        for suffix in ".bin", ".idx":
            (tmp_path / f"{name}{suffix}").symlink_to(CORPUS.with_suffix(suffix))
    (blend := tmp_path / "blend.txt").write_text("./web")
    flags = f"""{BY_SAMPLES} {SAVES} --train-samples 32 --phase-transition-iterations 2
    --data-args-path {blend} --split 1,0,0 --eval-iters 0 --tokenizer-type NullTokenizer
    --vocab-size 257"""
    run = partial(run_job, tmp_path, flags, script=PLAIN, transformer_engine=True)

    job = run(patches=[fail_after_the_last_save])
    assert (job.run.summary["outcome"], len(job.run.steps)) == ("saved", 2), job.run.output
    assert [plan["resume_step"] for plan in job.entries("plan")] == [0, 2]

    job = run("--exit-duration-in-mins 60")
    assert (job.run.summary["outcome"], len(job.run.steps)) == ("halted", 2), job.run.output
    assert "next data blend, or remove saved/everstep/blend-until-0000002" in job.run.output

    if remedy == "new blend":
        blend.write_text("./code")
    else:
        (tmp_path / "saved/everstep/blend-until-0000002").unlink()
    job = run()
    assert (job.run.summary["outcome"], len(job.run.steps)) == ("completed", 4), job.run.output
    batches = [find_batch(job.run.directory, step) for step in (1, 3)]
    found = [(Path(data.sources[0].prefix).name, read) for data, read in batches]
    assert found == [("web", range(8, 16)), (blend.read_text()[2:], range(8, 16))]
