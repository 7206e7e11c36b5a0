"""The marathon's oracle accepts a correct run, and notices planted faults."""

import shutil

import pytest

from tests.e2e.marathon.job import END, NODES, SAVE_INTERVAL, START, Job
from tests.e2e.marathon.oracle import check_like_torchrun, read_results
from tests.e2e.marathon.stock import reference, run_torchrun

pytestmark = pytest.mark.chaos

RETAINED = END - 2 * SAVE_INTERVAL


def repeat_a_batch(results):
    results.samples[RETAINED + 1, True] = results.samples[RETAINED, True]


def double_a_sample(results):
    results.batches[RETAINED][0] = results.batches[RETAINED][1]


def skip_an_evaluation(results):
    del results.samples[START + 40, False]


def lose_a_checkpoint(results):
    del results.checkpoints[RETAINED]


def keep_an_extra_checkpoint(results):
    results.checkpoints[RETAINED + 3] = results.checkpoints[RETAINED]


def lose_a_point(results):
    del results.curves["lm loss vs samples"][100]


def log_a_point_twice(results):
    results.curves["lm loss"].append(results.curves["lm loss"][100])


def delay_the_learning_rate(results):
    curve = results.curves["learning-rate"]
    curve[-1] = END, curve[-2][1]


def flip_a_bit(results):
    results.checkpoints[END]["embedding.word_embeddings.weight"][0] ^= 1


@pytest.mark.parametrize(
    ("plant", "message"),
    [
        (repeat_a_batch, "other samples"),
        (double_a_sample, "doubled a sample"),
        (skip_an_evaluation, "other samples"),
        (lose_a_checkpoint, f"lacking: .{RETAINED}"),
        (keep_an_extra_checkpoint, f"extra: .{RETAINED + 3}"),
        (lose_a_point, r"lacks \[\d"),
        (log_a_point_twice, r"extra \[\d"),
        (delay_the_learning_rate, "'learning-rate' has other values"),
        (flip_a_bit, "other bits"),
    ],
)
def test_a_planted_fault_is_noticed(plant, message):
    results = read_results(reference(NODES))
    plant(results)
    with pytest.raises(AssertionError, match=message):
        check_like_torchrun(results, {})


def test_a_substitute_counts_only_if_it_is_named():
    results = read_results(reference(NODES))
    results.checkpoints[RETAINED + 3] = results.checkpoints.pop(RETAINED)
    check_like_torchrun(results, {RETAINED: RETAINED + 3})
    with pytest.raises(AssertionError, match="Checkpoints lacking"):
        check_like_torchrun(results, {})


def shrunken_at_the_end(folder, flags=""):
    """The results of a torchrun that has one GPU less after iteration `RETAINED`."""
    job = Job(shutil.copytree(reference(NODES).folder, folder))
    shutil.rmtree(job.checkpoints / f"iter_{END:07}")
    shutil.rmtree(job.tensorboard)
    (job.checkpoints / "latest_checkpointed_iteration.txt").write_text(str(RETAINED))
    (job.checkpoints / "latest_train_state.pt").unlink()
    run_torchrun(job, NODES - 1, flags)
    results = read_results(job)
    for tag, points in read_results(reference(NODES)).curves.items():
        later = results.curves[tag]
        results.curves[tag] = points[: -len(later)] + later
    return results


def test_a_shrunken_job_may_round_differently_but_not_scale_its_gradients(tmp_path):
    check_like_torchrun(shrunken_at_the_end(tmp_path / "correct"), {})
    with pytest.raises(AssertionError, match="off by"):
        check_like_torchrun(shrunken_at_the_end(tmp_path / "wrong", "--clip-grad 0.5"), {})
