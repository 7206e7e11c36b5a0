"""Trains selected cases with a guest on emulated GPUs, and compares them with stock Megatron."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Final

from benchmarks.megatron_suite import shrinking
from benchmarks.megatron_suite.cases import Case
from benchmarks.megatron_suite.training import CaseRunner, Result

Changes = dict[str, str | None]
AGREES, DIFFERENT = "agrees with stock Megatron", "DIFFERS FROM STOCK MEGATRON"

_TP, _PP, _EP = (f"--{kind}-model-parallel-size" for kind in ("tensor", "pipeline", "expert"))
_FLOAT32: Final[Changes] = {"--bf16": None}
_ONE_STAGE: Final[Changes] = {
    _PP: None,
    "--pipeline-model-parallel-layout": None,
    "--num-virtual-stages-per-pipeline-rank": None,
}
SELECTION: Final[dict[str, Changes]] = {
    # Expert parallelism alone: three ranks share four experts.
    "moe/gpt3_moe_mcore_te_ep8_resume_torch_dist_dist_optimizer": {**_FLOAT32, _EP: "4"},
    # MLA with padded heads and a padded sequence.
    "gpt/gpt3_mcore_te_tp2_pp2_mla": {**_FLOAT32, **_ONE_STAGE, _TP: "4"},
    # Like DeepSeek-V3: MLA, MTP, expert bias, shared experts, recomputation, virtual stages.
    "moe/gpt3_mcore_te_tp2_pp2_ep4_etp1_selective_recompute_experimental": {},
    # The same features, with padding.
    "moe/gpt3_mcore_te_tp2_pp2_ep4_etp1_memory_speed": {
        **_FLOAT32,
        **_ONE_STAGE,
        _TP: "4",
        _EP: "4",
        "--hidden-size": "48",
        "--moe-grouped-gemm": None,
    },
    # Experts with a tensor-parallel size of their own.
    "moe/gpt3_moe_mcore_te_tp4_ep2_etp2_pp2_resume_torch_dist_dist_optimizer_1node": {_TP: "4"},
    # Sinkhorn routing, with which the guest keeps its TP degree and adopts the experts.
    "moe/gpt3_mcore_te_tp2_pp1_te_8experts2parallel_dist_optimizer": {},
    # Megatron's local layers in float16, without the distributed optimizer.
    "gpt/gpt3_mcore_tp4_pp1_resume_torch_dist": {_TP: "4"},
    # Context parallelism, with a loss per token.
    "gpt/gpt3_mcore_te_tp2_pp2_cp2_calculate_per_token_loss": _ONE_STAGE,
    # Packed sequences.
    "gpt/gpt3_mcore_te_tp4_pp1_dist_optimizer_overlap_grad_reduce_param_gather": {
        _TP: "4",
        "--sequence-parallel": "",
        "--dataloader-inter-document-masking": "",
    },
    # Unequal pipeline stages, and gradients that are averaged in the collective.
    "gpt/gpt3_mcore_te_tp2_pp2_ddp_average_in_collective": {
        **_FLOAT32,
        "--num-layers": "3",
        "--decoder-first-pipeline-num-layers": "1",
    },
    # Two instances of the distributed optimizer.
    "gpt/gpt3_mcore_te_tp2_pp1_multi_dist_optimizer_instances": _FLOAT32,
    # Squared ReLU, query groups and a growing batch.
    "gpt/gpt3_15b_8t_release": {"--tp-comm-overlap": None},
}
"""A varied selection of cases, each with the flags to change after shrinking. None removes a flag.

Shrinking leaves parallel sizes of 2, at which a guest needs no padding, so some cases get 4. Some
cases run in float32, where rounding does not hide an error in an auxiliary loss."""

_FOR_ALL: Final[Changes] = {
    # The masks of dropout depend on the layout.
    "--hidden-dropout": "0",
    "--attention-dropout": "0",
    # With its usual epsilon, Adam hides a wrong scale of a gradient, and amplifies rounding errors.
    "--adam-eps": "1e-3",
    "--exit-interval": None,
}


def check_guest_training(cases: Sequence[Case], checkout: Path, folder: Path) -> bool:
    """Train and print each selected case. Return whether all agree with stock Megatron."""
    # The emulator and the oracle belong to the tests, which are untyped.
    runs = import_module("tests.megatron.support.suite_runs")

    def compare(*job: object) -> Result:
        agrees, figures = runs.difference_with_a_guest(*job)
        return Result(AGREES if agrees else DIFFERENT, figures)

    runner, by_name = CaseRunner(folder, checkout, compare, AGREES), {c.name: c for c in cases}
    results = []
    for name in filter(by_name.__contains__, SELECTION):
        small = shrinking.with_two_groups(_changed(shrinking.shrunk(by_name[name])))
        print(f"\n{name}, {small.ranks} ranks\n  {shrinking.changes(by_name[name], small)}")
        results.append(result := runner.result_of(small))
        print(f"  => {result.kind}: {result.reason}", flush=True)
    agreeing = sum(result.kind == AGREES for result in results)
    print(f"\n{agreeing} of {len(results)} cases with a guest agree with stock Megatron")
    return agreeing == len(results)


def _changed(case: Case) -> Case:
    changes = _FOR_ALL | SELECTION[case.name]
    flags = {flag: words for flag, words in case.flags.items() if flag not in changes}
    flags |= {flag: value.split() for flag, value in changes.items() if value is not None}
    return replace(case, flags=flags)
