"""data.leave_out skips what stock Megatron skips with --iterations-to-skip, in every layout."""

import pytest

from tests.megatron.support import guests
from tests.megatron.support.batches import OPTIONS, TOLERANCE, forget_abandoned_samples, trained_on
from tests.megatron.support.bridge_jobs import EXACT, STOCK, run_recipe
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.reruns import saved_iteration

pytestmark = pytest.mark.chaos


def check_samples(job, expected):
    """Assert that the job has run just the `expected` steps, each on its range of samples."""
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [line["step"] for line in job.run.steps] == list(expected)
    assert trained_on(job) == {samples.start: set(samples) for samples in expected.values()}


def test_virtual_stages_skip_the_first_and_last_iterations_and_still_save(tmp_path):
    """Stock Megatron would fail to skip here, and would leave out the final checkpoint."""
    flags = """--num-layers 4 --pipeline-model-parallel-size 2 --train-iters 5 --eval-iters 0
    --num-virtual-stages-per-pipeline-rank 2 --save saved --save-interval 5"""
    job = run_job(tmp_path, guests.FLAGS, flags, settings=["data.leave_out=[0,2,4]"], **OPTIONS)
    check_samples(job, {1: range(8, 16), 3: range(24, 32)})
    assert saved_iteration(job) == 5


def test_a_guest_skips_whole_batches_between_a_smaller_and_a_larger_one(tmp_path):
    flags = """--tensor-model-parallel-size 2 --global-batch-size 18 --train-iters 7 --eval-iters 0
    --samples 400"""
    settings, faults = [*TOLERANCE, "data.leave_out=[3,4]"], [kill(2, "backward", 1)]
    job = guests.run_with_guests(
        tmp_path,
        guests.FLAGS,
        flags,
        gpus=6,
        settings=settings,
        faults=faults,
        patches=[forget_abandoned_samples],
    )
    assert guests.degrees(job) == [[2, 2, 2], [2, 1, 2]], job.run.output
    before = {0: range(18), 1: range(18, 36), 2: range(36, 53)}
    check_samples(job, before | {5: range(89, 108), 6: range(108, 126)})


def test_bridge_skips_them_besides_the_recipes_own(stock, tmp_path):
    own, settings = "train.iterations_to_skip=[2]", ["data.leave_out=[3]"]
    faults = [kill(4, "backward", heal_at_step=0)]
    job = run_recipe(tmp_path, EXACT, own, gpus=1, settings=settings, faults=faults)
    check_same_bits(job, stock(EXACT, "train.iterations_to_skip=[2,4]", **STOCK))
