"""Shrinks each case of the suite by the same rules, until it trains in seconds on a CPU.

Flags that no rule names are unchanged, so a case keeps the features that it tests.
"""

from __future__ import annotations

import re
from dataclasses import replace
from math import lcm
from typing import Final

from benchmarks.megatron_suite import families
from benchmarks.megatron_suite.cases import Case, Flags

STEPS: Final = 4
SEQUENCE, VOCABULARY, MICRO_BATCH = 16, 120, 2
CORPUS: Final = "$CORPUS"
"""A placeholder for the path prefix of a small file of random tokens."""

_IMPOSSIBLE: Final = {
    r"--fp[48]-format": "FP8",
    r"--cuda-graph-impl (?!none)": "CUDA graphs",
    r"--tp-comm-overlap\b": "Transformer Engine's Userbuffers",
    r"--moe-token-dispatcher-type flex": "needs DeepEP or HybridEP",
    r"--experimental-attention-variant dsa": "needs fast-hadamard-transform",
    r"--fine-grained-activation-offloading": "needs cuda-python",
    r"--defer-embedding-wgrad-compute": "needs Apex",
    r"--use-transformer-engine-op-fuser": "Transformer Engine's fused grouped MLP",
    r"--error-injection-rate": "stock Megatron exits on purpose, for the error that is injected",
    r"--export-kd-": "needs ModelOpt and a teacher's checkpoint",
    r"--fim-data": "needs a tokenizer with tokens for fill-in-the-middle",
}
"""The features that the emulator lacks, by a pattern in the command line."""

_DROPPED: Final = re.compile(
    r"--((\w+-)?data(-cache)?-path|mock-data|(vocab|merge)-file|tokenizer-model|load|finetune"
    r"|.*tensorboard.*|wandb-.*|timing-log-level|logging-level|log-throughput|seed"
    r"|distributed-(backend|timeout-minutes)|use-mcore-models|eval-global-batch-size)"
)
"""Flags to remove: files that only NVIDIA has, loggers, and defaults."""
_OF_SAVING: Final = re.compile(r"--(save.*|.*ckpt.*|.*checkpoint.*|async-.*|verify-integrity)")
_OF_ASYNC_SAVING: Final = re.compile(r"--(async-.*|use-persistent-ckpt-worker)")

_ALWAYS: Final[dict[str, object]] = {
    "--hidden-size": 32,
    "--ffn-hidden-size": 64,
    "--num-attention-heads": 4,
    "--seq-length": SEQUENCE,
    "--max-position-embeddings": SEQUENCE,
    "--vocab-size": VOCABULARY,
    "--make-vocab-size-divisible-by": 16,
    "--tokenizer-type": "NullTokenizer",
    "--data-path": CORPUS,
    "--split": "8,1,1",
    "--micro-batch-size": MICRO_BATCH,
    "--log-interval": 1,
    "--eval-iters": 0,
    "--eval-interval": 1000,
    # Each of the few steps must change the weights, also in bfloat16.
    "--lr": 0.01,
}
_WHERE_GIVEN: Final[dict[str, object]] = {
    "--num-query-groups": 2,
    "--kv-channels": 8,
    "--mup-base-hidden-size": 16,
    "--q-lora-rank": 16,
    "--kv-lora-rank": 16,
    "--qk-head-dim": 8,
    "--qk-pos-emb-head-dim": 8,
    "--v-head-dim": 16,
    "--dsa-indexer-head-dim": 16,
    "--dsa-indexer-n-heads": 2,
    "--dsa-indexer-topk": 8,
    "--linear-attention-freq": 2,
    "--linear-key-head-dim": 8,
    "--linear-value-head-dim": 8,
    "--linear-num-key-heads": 2,
    "--linear-num-value-heads": 4,
    "--num-experts": 4,
    "--moe-ffn-hidden-size": 16,
    "--moe-shared-expert-intermediate-size": 16,
    "--moe-router-num-groups": 2,
    "--moe-router-group-topk": 1,
    "--num-layers-per-virtual-pipeline-stage": 1,
    "--num-virtual-stages-per-pipeline-rank": 2,
    "--microbatch-group-size-per-virtual-pipeline-stage": 3,
    "--decoder-first-pipeline-num-layers": 1,
    "--decoder-last-pipeline-num-layers": 2,
    "--manual-gc-interval": 2,
    "--check-weight-hash-across-dp-replicas-interval": 2,
    "--lr-decay-iters": 4 * STEPS,
    "--lr-warmup-fraction": 0.125,
    "--exit-interval": STEPS,
    # The first save follows the recovery, and so does the one at the end.
    "--save-interval": STEPS - 1,
    "--save-retain-interval": STEPS - 1,
    "--save": "saved",
}
_DEGREES: Final = tuple(
    f"--{kind}-parallel-size"
    for kind in ("tensor-model", "pipeline-model", "context", "expert-model", "expert-tensor")
)
_OF_REPLICAS: Final = re.compile(
    r"--(use-distributed-optimizer|use-\w+-fsdp2?|overlap-grad-reduce|check-weight-hash.*|optimizer)"
)
_KEPT_VARIABLES: Final = re.compile(
    r"CUDA_DEVICE_MAX_CONNECTIONS|NCCL_ALGO|CUBLAS_WORKSPACE_CONFIG|NVTE_(ALLOW|CPU|CUTE).*"
)


def why_impossible(case: Case) -> str | None:
    """Return the reason why the emulator cannot run a case, or None if it can."""
    if "async" in case.name and "--use-persistent-ckpt-worker" in case.flags:
        # Stock Megatron would wait for that worker until the time is up.
        return "the persistent checkpoint worker needs CUDA IPC"
    line = " ".join(case.arguments)
    reasons = (why for flags, why in _IMPOSSIBLE.items() if re.search(flags, line))
    return next(reasons, families.IMPOSSIBLE.get(case.script))


def shrunk(case: Case) -> Case:
    """Return the case with a tiny model, few ranks, `STEPS` steps and sorted flags."""
    flags = {flag: words for flag, words in case.flags.items() if not _DROPPED.fullmatch(flag)}
    flags = _with_saves_only_if_tested(flags, case.name)
    for flag, value in _WHERE_GIVEN.items():
        if flag in flags:
            flags[flag] = [str(value)]
    flags |= {flag: [str(value)] for flag, value in _ALWAYS.items()}
    flags["--num-workers"] = ["2" if "--num-workers" in flags else "0"]
    if _number(flags, "--moe-router-topk") > 2:
        flags["--moe-router-topk"] = ["2"]
    if "--fp16" in flags:
        # With the default loss scale, all of these steps would overflow.
        flags["--initial-loss-scale"] = ["4096"]
    _shrink_layers(flags)
    if rule := families.RULES.get(case.script):
        rule(flags)
    ranks, replicas = _shrink_parallelism(flags)
    _shrink_batches(flags, replicas)
    _avoid_missing_kernels(flags)
    environment = {k: v for k, v in case.environment.items() if _KEPT_VARIABLES.fullmatch(k)}
    if "--use-megatron-fsdp" in flags or "--use-torch-fsdp2" in flags:
        environment["CUDA_DEVICE_MAX_CONNECTIONS"] = "8"
    return replace(case, ranks=ranks, flags=dict(sorted(flags.items())), environment=environment)


def with_two_groups(case: Case) -> Case:
    """Return a shrunk case with two groups of replicas, as a guest needs, and sorted flags."""
    flags = dict(case.flags)
    tensor, pipeline, context, experts = (_number(flags, flag) for flag in _DEGREES[:4])
    instances = _number(flags, "--num-distributed-optimizer-instances")
    of_experts = experts * _number(flags, _DEGREES[4], tensor) * instances
    stage = 2 * lcm(tensor * lcm(context, instances), of_experts)
    _shrink_batches(flags, stage // (tensor * context))
    return replace(case, ranks=stage * pipeline, flags=dict(sorted(flags.items())))


def changes(case: Case, small: Case) -> str:
    """Describe how the flags of `small` differ from those of `case`."""
    before, after = case.flags, small.flags
    changed = [
        " ".join((flag, *words)) for flag, words in after.items() if before.get(flag) != words
    ]
    removed = [flag for flag in before if flag not in after]
    return f"set {' '.join(changed)}; removed {' '.join(removed)}"


def _with_saves_only_if_tested(flags: Flags, name: str) -> Flags:
    """Keep the checkpoint flags, which nearly all cases have, only if the name says they are
    tested.
    """
    if not re.search(r"resume|ckpt|async", name):
        needed = "--ckpt-format" if flags.get("--ckpt-format") != ["torch_dist"] else None
        return {f: words for f, words in flags.items() if f == needed or not _OF_SAVING.match(f)}
    if "async" not in name:
        return {flag: words for flag, words in flags.items() if not _OF_ASYNC_SAVING.match(flag)}
    return flags | {"--async-strategy": ["mcore"]}


def _shrink_layers(flags: Flags) -> None:
    """Reduce the model to two layers, or to one per stage of a pipeline with two ranks."""
    layers = 2
    if layout := flags.get("--pipeline-model-parallel-layout"):
        groups = re.sub(r"\((.*?)\)\*(\d+)", lambda found: found[1] * int(found[2]), layout[0])
        if groups.count("|") + 1 > _number(flags, "--pipeline-model-parallel-size"):
            layers = 4
        ending = "mL" if "m" in groups else "L"
        flags["--pipeline-model-parallel-layout"] = [f"E{'|'.join('t' * layers)}{ending}"]
    elif "--decoder-first-pipeline-num-layers" in flags:
        layers = 3
    elif any(re.match("--num-.*virtual", flag) for flag in flags):
        layers = 4 - sum(flag.startswith("--account-for-") for flag in flags)
    flags["--num-layers"] = [str(layers)]
    if "--moe-layer-freq" in flags:
        flags["--moe-layer-freq"] = [f"([0]+[1]*{layers - 1})"]


def _shrink_parallelism(flags: Flags) -> tuple[int, int]:
    """Cap the parallel sizes at 2, and return the numbers of ranks and data-parallel replicas."""
    for flag in _DEGREES:
        needs_four = "context" in flag and "--hierarchical-context-parallel-sizes" in flags
        if _number(flags, flag) > 2 and not needs_four:
            flags[flag] = ["2"]
    tensor, pipeline, context, experts = (_number(flags, flag) for flag in _DEGREES[:4])
    replica = tensor * pipeline * context
    ranks = max(replica, pipeline * experts * _number(flags, _DEGREES[4], tensor))
    if any(map(_OF_REPLICAS.fullmatch, flags)) and ranks == replica and ranks <= 2:
        ranks *= 2
    if _number(flags, "--num-distributed-optimizer-instances") > 1:
        # Each instance is a data-parallel group of its own, for the experts too.
        experts_group = pipeline * experts * _number(flags, _DEGREES[4], tensor)
        ranks = max(ranks, 4, 2 * experts_group, 2 * replica // context)
    if tensor == 1:
        flags.pop("--sequence-parallel", None)
    for flag in _DEGREES[:4]:
        if _number(flags, flag) == 1:
            flags.pop(flag, None)
    return ranks, ranks // replica


def _shrink_batches(flags: Flags, replicas: int) -> None:
    """Use two microbatches per step, or one group of them. With --exit-interval, the job exits
    early.
    """
    microbatches = _number(flags, "--microbatch-group-size-per-virtual-pipeline-stage", 2)
    batch = MICRO_BATCH * replicas * microbatches
    steps = 2 * STEPS if "--exit-interval" in flags else STEPS
    if "--step-batch-size-schedule" in flags:
        # The batch grows with the step that is killed.
        flags["--step-batch-size-schedule"] = [f"0:{batch},{2 * batch * SEQUENCE}:{2 * batch}"]
        steps = 2 * steps - 2
    else:
        flags["--global-batch-size"] = [str(batch)]
    lengths = {
        "--train-iters": steps,
        "--train-samples": steps * batch,
        "--lr-decay-samples": 4 * steps * batch,
        "--lr-warmup-samples": 2 * batch if _number(flags, "--lr-warmup-samples", 0) else 0,
    }
    flags |= {flag: [str(value)] for flag, value in lengths.items() if flag in flags}


def _avoid_missing_kernels(flags: Flags) -> None:
    """Replace the kernels of Apex and flash-attn, which are not installed, with equivalent ones."""
    flags["--no-gradient-accumulation-fusion"] = []
    if flags.get("--attention-backend") == ["flash"]:
        flags["--attention-backend"] = ["fused"]
    if flags.get("--transformer-impl") == ["local"]:
        flags |= {"--no-masked-softmax-fusion": [], "--no-persist-layer-norm": []}


def _number(flags: Flags, flag: str, default: int = 1) -> int:
    return int(flags[flag][0]) if flag in flags else default
