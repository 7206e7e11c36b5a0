"""With context parallelism, a guest pads its sequence and computes what stock Megatron does."""

from functools import partial

import pytest

from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import BUCKETS, EXPERTS, HABITS, LLAMA, MTP, TP3
from tests.megatron.support.guests import (
    SHORT,
    check_like_stock,
    degrees,
    run_with_guests,
    steps_with_equal_weights,
)
from tests.megatron.support.jobs import kill
from tests.megatron.support.numbered import FORKED, SCRIPT

# At TP2 the four chunks grow from 9 to 10 tokens, so tokens move both ways. Large weights make
# attention depend on positions.
JOB = f"""{SHORT} {TP3} --context-parallel-size 2 --sequence-parallel --seq-length 36
--max-position-embeddings 36 --global-batch-size 4 --init-method-std 0.1"""
FULL, REDUCED = [3, 3, 3, 3], [3, 3, 2, 2]


def lose_two_gpus(step, phase, **kwargs):
    """The CP ranks of the second replica lose different TP ranks."""
    return [kill(step, phase, 2, slot=0, **kwargs), kill(step, phase, 3, slot=1, **kwargs)]


@pytest.mark.chaos
def test_tp3_becomes_tp2_and_returns(stock, tmp_path):
    flags = JOB, LLAMA, BUCKETS, HABITS, "--calculate-per-token-loss --clip-grad .1"
    flags += ("--train-iters 8 --eval-interval 5",)
    faults = lose_two_gpus(1, "forward", heal_at_step=2)
    patches = [partial(wait_for_growth, 5)]
    job = run_with_guests(tmp_path, *flags, gpus=12, faults=faults, patches=patches, script=FORKED)
    assert (degrees(job)[1], degrees(job)[-1]) == (REDUCED, FULL), job.run.output
    assert len(job.entries("failure")) == 2
    check_like_stock(job, stock(*flags, ranks=12, script=FORKED, transformer_engine=True))
    assert {*steps_with_equal_weights(job)} >= {1, 2}


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("more", "tolerance"),
    [
        # Norms store their weights near 0, because near 1 a single bit exceeds the tolerance.
        pytest.param(f"{LLAMA} {BUCKETS} --bf16 --apply-layernorm-1p", 5e-3, id="bfloat16"),
        pytest.param(f"{EXPERTS} {MTP} --micro-batch-size 2", 1e-5, id="routers and MTP"),
        pytest.param(
            "--documents --micro-batch-size 2 --calculate-per-token-loss", 1e-5, id="packed"
        ),
    ],
)
def test_a_guest_passes_its_check_and_trains_like_stock(stock, tmp_path, more, tolerance):
    flags = JOB, more, "--train-iters 3 --eval-iters 0"
    job = run_with_guests(tmp_path, *flags, gpus=12, faults=lose_two_gpus(2, "optimizer"))
    assert degrees(job)[-1] == REDUCED, job.run.output
    reference = stock(*flags, ranks=12, script=SCRIPT, transformer_engine=True)
    check_like_stock(job, reference, tolerance=tolerance)
    checks = {(it["kind"], it["outcome"]) for it in job.entries("recovery_checked")}
    assert ("reduced_tp", "verified") in checks
