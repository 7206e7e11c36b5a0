"""Plans predict the peaks that the emulator's allocator then reaches, and fit into small GPUs."""

import os
from functools import partial

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS
from tests.megatron.support.guests import FLAGS, SETTINGS, check_like_stock, shorten_messages
from tests.megatron.support.hybrid import SCRIPT as HYBRID
from tests.megatron.support.jobs import FOCAL, kill, run_job

# The large matrices must outweigh what the estimate leaves out. A high learning rate would shift
# the experts' load from step to step.
JOB = f"""{FLAGS} --hidden-size 128 --seq-length 128 --max-position-embeddings 128 --swiglu
--use-distributed-optimizer --eval-iters 0 --train-iters 6 --lr 1e-6"""
TP2 = "--tensor-model-parallel-size 2 --sequence-parallel --global-batch-size 4"
INTERLEAVED = """--num-layers 8 --pipeline-model-parallel-size 2
--num-layers-per-virtual-pipeline-stage 1 --global-batch-size 6"""
PP2 = "--num-layers 4 --pipeline-model-parallel-size 2"
PP4 = f"{INTERLEAVED} --num-layers 12 --pipeline-model-parallel-size 4 --global-batch-size 16"
EXPERTS = "--num-experts 4 --expert-model-parallel-size 2 --disable-bias-linear"
SELECTIVE = """--num-experts 2 --disable-bias-linear --moe-grouped-gemm --moe-aux-loss-coeff 0.1
--recompute-granularity selective --recompute-modules layernorm moe_act"""
RECOMPUTED = "--recompute-granularity full --recompute-method uniform --recompute-num-layers 1"


def lose_a_gpu(folder, *flags, gpus=4, total=80 << 30, settings=SETTINGS, **options):
    patches = partial(with_gpus_of, total), partial(record_guest_peaks, folder), shorten_messages
    options |= {"settings": settings, "patches": patches, "transformer_engine": True}
    job = run_job(folder, JOB, *flags, gpus=gpus, faults=[kill(4, "backward", 1)], **options)
    assert job.run.summary["outcome"] == "completed", job.run.output
    return job, job.entries("plan")[-1]


def with_gpus_of(total):
    from everstep.elastic.planning.costs import memory
    from everstep.trainer.tools.emulator.memory import CONTEXT_SIZE, SIZE
    from everstep.trainer.tools.emulator.nccl import communicator

    os.environ.update({SIZE: str(total), CONTEXT_SIZE: "0"})
    # An emulated connection asks for free memory without taking it, so no rank can measure it.
    communicator.LINK_BYTES = 0
    # The messages are too short to need the buffer.
    memory.LINK_BYTES = memory.LINK_BYTES_PER_GUEST = memory.STAGING_BYTES = 0


def record_guest_peaks(folder):
    import torch

    from everstep.trainer.features.reduced_tp.guest import GuestRank

    compute = GuestRank._compute

    def computing(guest, *args):
        compute(guest, *args)
        peak = torch.cuda.max_memory_allocated()
        (folder / f"guest-peak-{guest._assignment.rank}").write_text(str(peak))

    GuestRank._compute = computing


def guest_peak(job):
    return max(int(file.read_text()) for file in job.folder.glob("guest-peak-*"))


def check_forecast(job, plan):
    """Assert that the peak has grown by what the plan expected, within a fifth, and return it."""
    before = job.run.steps[2]["peak_memory_bytes"]
    after = max(rank.peak_bytes for rank in job.ranks.ranks)
    print(f"peak before: {before}, expected: {plan['expected_peak_bytes']}, reached: {after}")
    assert plan["expected_peak_bytes"] - before == pytest.approx(after - before, rel=0.2)
    return after


@pytest.mark.chaos
@pytest.mark.parametrize(
    "flags",
    [
        pytest.param(TP2, id="TP2"),
        pytest.param(f"{TP2} {RECOMPUTED}", id="recomputed"),
        pytest.param(PP2, id="PP2 + PP1"),
        pytest.param(PP4, id="interleaved PP4 + PP3"),
        pytest.param(EXPERTS, id="EP2"),
    ],
)
def test_a_plan_predicts_the_peaks_of_a_guest_and_of_the_full_replica(tmp_path, flags):
    job, plan = lose_a_gpu(tmp_path, flags, gpus=8 if flags == PP4 else 4)
    expected = plan["expected_guest_peak_bytes"]
    reached = guest_peak(job)
    print(f"peak of the guest, expected: {expected}, reached: {reached}")
    check_forecast(job, plan)
    assert 0.95 * reached < expected < 1.25 * reached


@pytest.mark.parametrize(
    ("layers", "script"),
    [
        pytest.param("--num-layers 4", FOCAL, id="GPT"),
        pytest.param(
            "--num-layers 7 --hybrid-layer-pattern *-*--*-",
            HYBRID,
            id="hybrid",
            marks=pytest.mark.chaos,
        ),
    ],
)
def test_a_guest_recomputes_activations_to_fit_and_trains_as_stock_megatron(
    stock, tmp_path, layers, script
):
    flags = TP2, layers, "--micro-batch-size 4 --global-batch-size 16"
    reference = stock(JOB, *flags, ranks=4, script=script, transformer_engine=True)
    # At TP1, the guest has twice the activations.
    total = int(1.5 * max(rank.peak_bytes for rank in reference.ranks))
    job, plan = lose_a_gpu(tmp_path, *flags, total=total, script=script)
    assert plan["guests"] and plan["recomputes_swiglu"] and plan["recomputed_layers"], plan
    print(f"guest, expected: {plan['expected_guest_peak_bytes']}, reached: {guest_peak(job)}")
    assert guest_peak(job) < 1.05 * plan["expected_guest_peak_bytes"]
    check_like_stock(job, reference)


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("more", "what"),
    [("", "SwiGLU"), (LOCAL_LAYERS, "SwiGLU"), (SELECTIVE, "1 layer")],
    ids=["dense", "local layers", "experts"],
)
def test_on_small_gpus_recomputation_makes_room_for_a_larger_group(tmp_path, more, what):
    """Dropout is on, and recomputation must not change a bit."""
    settings = ["cluster.return_timeout_seconds=1", "megatron.damaged_replicas=drop"]
    # On a fast GPU, such small matmuls would take no longer than SwiGLU.
    settings.append("model.peak_flops=1e12")
    flags = INTERLEAVED, more, "--hidden-dropout 0.1"
    large, plan = lose_a_gpu(tmp_path / "large", *flags, gpus=6, settings=settings)
    assert "in groups of up to 3" in plan["reason"] and "recomputing" not in plan["reason"]
    total = check_forecast(large, plan) - 1
    small, plan = lose_a_gpu(tmp_path / "small", *flags, gpus=6, settings=settings, total=total)
    assert f"in groups of up to 3 (recomputing {what}" in plan["reason"]
    reached = max(rank.peak_bytes for rank in small.ranks.ranks)
    print(f"with recomputation, expected: {plan['expected_peak_bytes']}, reached: {reached}")
    assert reached < min(total, 1.05 * plan["expected_peak_bytes"])
    for name in "loss", "grad_norm":
        assert [line[name] for line in small.run.steps] == [line[name] for line in large.run.steps]
