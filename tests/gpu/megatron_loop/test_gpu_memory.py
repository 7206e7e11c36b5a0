"""Plans predict the peaks that the emulator's allocator then reaches, and fit into small GPUs."""

from functools import partial

import pytest

from everstep.elastic.planning.megatron.memory import STAGING_BYTES
from tests.gpu.megatron_loop.guests import FLAGS, SETTINGS, shorten_messages
from tests.gpu.megatron_loop.jobs import kill, run_job

# The large matrices must outweigh what the estimate leaves out. A high learning rate would shift
# the experts' load from step to step.
JOB = f"""{FLAGS} --hidden-size 128 --seq-length 128 --max-position-embeddings 128 --swiglu
--use-distributed-optimizer --eval-iters 0 --train-iters 6 --lr 1e-6"""
TP2 = "--tensor-model-parallel-size 2 --sequence-parallel --global-batch-size 4"
INTERLEAVED = """--num-layers 8 --pipeline-model-parallel-size 2
--num-layers-per-virtual-pipeline-stage 1 --global-batch-size 6"""
EXPERTS = "--num-experts 4 --expert-model-parallel-size 2 --disable-bias-linear"
RECOMPUTED = "--recompute-granularity full --recompute-method uniform --recompute-num-layers 1"


def lose_a_gpu(folder, *flags, gpus=4, total=80 << 30, settings=SETTINGS):
    patches = partial(with_gpus_of, total), partial(record_guest_peaks, folder), shorten_messages
    options = {"settings": settings, "patches": patches, "transformer_engine": True}
    job = run_job(folder, JOB, *flags, gpus=gpus, faults=[kill(4, "backward", 1)], **options)
    assert job.run.summary["outcome"] == "completed", job.run.output
    return job, job.entries("plan")[-1]


def with_gpus_of(total):
    from tests.emulator.driver import MEMORY
    from tests.emulator.nccl import communicator

    # An emulated connection asks for free memory without taking it, so no rank can measure it.
    MEMORY.total, communicator.LINK_BYTES = total, 0


def record_guest_peaks(folder):
    import torch

    from everstep.trainer.megatron_loop.reduced_tp.guest import GuestRank

    compute = GuestRank._compute

    def computing(guest, *given):
        compute(guest, *given)
        (folder / "guest-peak").write_text(str(torch.cuda.max_memory_allocated()))

    GuestRank._compute = computing


def check_forecast(job, plan):
    """Assert that the peak has grown by what the plan expected, within a fifth, and return it."""
    before = job.run.steps[2]["peak_memory_bytes"]
    after = max(rank.peak_bytes for rank in job.ranks.ranks)
    print(f"peak before: {before}, expected: {plan['expected_peak_bytes']}, reached: {after}")
    assert plan["expected_peak_bytes"] - before == pytest.approx(after - before, rel=0.2)
    return after


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param(TP2, id="TP2"),
        pytest.param(f"{TP2} {RECOMPUTED}", id="recomputed", marks=pytest.mark.chaos),
        pytest.param(EXPERTS, id="EP2", marks=pytest.mark.chaos),
    ],
)
def test_a_plan_predicts_the_peaks_of_a_guest_and_of_the_full_replica(tmp_path, flags):
    job, plan = lose_a_gpu(tmp_path, flags)
    # Its messages are too short to need the buffer.
    expected = plan["expected_guest_peak_bytes"] - STAGING_BYTES
    reached = int((tmp_path / "guest-peak").read_text())
    print(f"peak of the guest, expected: {expected}, reached: {reached}")
    check_forecast(job, plan)
    assert 0.95 * reached < expected < 1.25 * reached


@pytest.mark.chaos
def test_small_gpus_rule_out_the_microbatch_group_that_would_overfill_them(tmp_path):
    run = partial(lose_a_gpu, gpus=6, settings=["cluster.return_timeout_seconds=1"])
    job, plan = run(tmp_path / "large", INTERLEAVED)
    assert "in groups of 3" in plan["reason"]
    total = check_forecast(job, plan) - 1
    job, plan = run(tmp_path / "small", INTERLEAVED, total=total)
    assert "in groups of" not in plan["reason"]
    assert check_forecast(job, plan) < total == plan["allocatable_bytes"]
