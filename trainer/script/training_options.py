"""The options by which two attempts from one checkpoint differ: skips, seed and hyperparameters.

A batch script may work out any other option anew for each job, so only known names count.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from everstep.trainer.script.command_line import differences, last_values

_SKIPS_AND_SEED: Final = frozenset({"iterations_to_skip", "seed", "random_seed"})
_HYPERPARAMETER: Final = re.compile(
    r"""
    (decoupled_)?(min_)?lr | lr_(decay|warmup|wsd)_\w+ | \w*weight_decay\w* | clip_grad | qk_clip\w*
    | optimizer | \w+_(beta\d|eps|epsilon|momentum|dropout|loss_coeff) | \w*loss_scal\w+
    | moe_router_(bias_update_rate|load_balancing_type) | moe_expert_capacity_factor
    | (global|rampup)_batch_size | step_batch_size_schedule
    | bf16 | fp16 | fp[48](_format|_recipe)? | \w+_in_fp32 | moe_router_dtype | muon_\w+
    """,
    re.VERBOSE,
)


def training_options(arguments: Sequence[str]) -> dict[str, str]:
    """Return these flags or Bridge overrides by field name, however their values are spelled."""
    found = {}
    for option in differences((), arguments):
        name = option.name.rpartition(".")[2].lstrip("-").replace("-", "_")
        if name in _SKIPS_AND_SEED or _HYPERPARAMETER.fullmatch(name):
            words = re.findall(r"[^\s,\[\]]+", " ".join(last_values(arguments, option.name)))
            # A path after the values is a positional argument.
            found[name] = " ".join(_normalized(word) for word in words if "/" not in word)
    return found


def scales_with_batch(name: str) -> bool:
    """Return whether an option is the batch size, or part of the learning rate's schedule."""
    return bool({"batch", "lr"} & set(name.split("_")))


def _normalized(word: str) -> str:
    try:
        return f"{float(word):.15g}"
    except ValueError:
        return word
