"""A job with a guest computes what stock Megatron computes, whatever its model and its flags."""

import re
from typing import NamedTuple

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS
from tests.megatron.support.flags import (
    BUCKETS,
    EXPERTS,
    HABITS,
    LLAMA,
    MLA,
    MTP,
    RECOMPUTED,
    TP2,
    TP3,
)
from tests.megatron.support.guests import (
    SHORT,
    check_like_stock,
    degrees,
    run_with_guests,
    steps_with_equal_weights,
)
from tests.megatron.support.jobs import kill
from tests.megatron.support.numbered import FORKED, SCRIPT

EP3 = f"{EXPERTS} --num-experts 3 --expert-model-parallel-size 3 --global-batch-size 12"


class Case(NamedTuple):
    """A job on so many `gpus` loses the first GPU of its last replica, and then has `degrees`."""

    flags: str
    gpus: int
    degrees: list
    stages: int = 1
    script: object = SCRIPT
    tolerance: float = 1e-5


CASES = {
    "copied keys, per-token loss, habits of forks": Case(
        f"{TP3} {LLAMA} {BUCKETS} --calculate-per-token-loss --clip-grad 0.1 {HABITS}",
        6,
        [3, 2],
        script=FORKED,
    ),
    "biases, logits, no distributed optimizer": Case(
        f"{TP3} {LOCAL_LAYERS} --global-batch-size 9 --habit=gathered_logits "
        "--habit=clipped_values",
        9,
        [3, 3, 2],
        script=FORKED,
    ),
    "adopted experts, a skipped step": Case(
        f"{EP3} {BUCKETS} --moe-grouped-gemm {RECOMPUTED} --iterations-to-skip 3 --train-iters 5",
        6,
        [1] * 5,
    ),
    "adopted experts, per-token loss": Case(f"{EP3} --calculate-per-token-loss {MTP}", 6, [1] * 5),
    "routers and a padded sequence": Case(
        f"{TP3} {EXPERTS} {MTP} {MLA} {BUCKETS} --micro-batch-size 2 "
        "--moe-shared-expert-intermediate-size 21",
        6,
        [3, 2],
    ),
    "packed sequences": Case(
        f"{TP3} {LLAMA} --documents --micro-batch-size 2 --count-lengths", 6, [3, 2]
    ),
    "unequal virtual stages": Case(
        f"{TP2} {BUCKETS} --sequence-parallel --pipeline-model-parallel-size 2 --num-layers 5 "
        "--pipeline-model-parallel-layout Et|tt|t|tL --global-batch-size 12",
        8,
        [2, 1],
        stages=2,
    ),
    "context parallelism": Case(
        f"{TP2} {BUCKETS} --context-parallel-size 2 --bf16", 8, [2, 2, 1, 1], tolerance=5e-3
    ),
    "two optimizer instances": Case(
        f"{TP2} {BUCKETS} --num-distributed-optimizer-instances 2", 8, [2, 2, 1, 1]
    ),
    "mean loss, frozen weights": Case(
        f"{TP2} {BUCKETS} --mean-loss --freeze linear_fc1",
        4,
        [2, 1],
    ),
    # The guest has no microbatch of the first steps, and Megatron runs each step twice.
    "a batch that grows, reruns": Case(
        f"{TP2} {BUCKETS} --step-batch-size-schedule 0:2,64:8 --calculate-per-token-loss "
        "--rerun-mode report_determinism_stats --samples 200",
        4,
        [2, 1],
    ),
    # Near the limit of float16, other shards may overflow a step sooner or later.
    "a loss scale that grows": Case(
        f"{TP2} {BUCKETS} --fp16 --initial-loss-scale 1024 --loss-scale-window 1",
        4,
        [2, 1],
        tolerance=1e-3,
    ),
}


def operations(log):
    """Megatron's count of floating-point operations, which depends on the lengths of documents."""
    return float(re.findall(r"floating point operations: (\S+)", log)[-1])


@pytest.mark.chaos
@pytest.mark.parametrize("case", CASES.values(), ids=list(CASES))
def test_a_guest_computes_what_stock_megatron_does(stock, tmp_path, case):
    has_schedule = "--step-batch-size-schedule" in case.flags
    flags = (SHORT.replace("--global-batch-size 8", "") if has_schedule else SHORT, case.flags)
    replicas = case.gpus // (case.degrees[0] * case.stages)
    faults = [kill(1, "forward", replicas - 1)]
    job = run_with_guests(tmp_path, *flags, gpus=case.gpus, faults=faults, script=case.script)
    assert degrees(job)[1:] == [case.degrees], job.run.output
    reference = stock(*flags, ranks=case.gpus, script=case.script, transformer_engine=True)
    check_like_stock(job, reference, tolerance=case.tolerance, stages=case.stages)
    assert len(steps_with_equal_weights(job)) >= 3
    assert sum(line["flops"] for line in job.run.steps) == pytest.approx(reference.ranks[0].flops)
    assert {line["gpus"] for line in job.run.steps} == {case.gpus}
    assert operations(job.run.output) == operations((reference.folder / "rank-0.log").read_text())
