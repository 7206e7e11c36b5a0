"""The options by which two experiments differ, in a form in which they can be compared."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Final

from xxhash import xxh3_64_hexdigest

from everstep.elastic.config.command_line import differences, field_name, last_values
from everstep.elastic.config.log_names import without_log_names
from everstep.trainer.config.checkpoint_flags import FLAGS, Treatment
from everstep.trainer.script.training_data import checksum, normalized

_OF_TRAINING: Final = re.compile(
    r"""
    iterations_to_skip | seed | random_seed | \w*clip_grad | qk_clip\w* | grad_norm_skip_threshold
    | (\w+_)?lr(_\w+)? | max_steps | wsd_decay_steps | \w*weight_decay\w* | (\w+_)?wd_\w+
    | optimizer | (adaptive_)?muon_\w+ | soap_\w+ | embedding_min_norm
    | \w+_(beta\d|eps|epsilon|momentum|dropout|loss_coeff) | \w*loss_scal\w+ | hysteresis
    | moe_router_(bias_update_rate|load_balancing_type) | moe_expert_capacity_factor
    | (global|rampup)_batch_size | step_batch_size_schedule
    | bf16 | fp16 | fp[48](_format|_recipe)? | \w+_in_fp32 | moe_router_dtype
    | use_precision_aware_optimizer | (params|main_params|main_grads|exp_avg|exp_avg_sq)_dtype
    """,
    re.VERBOSE,
)
_OF_OPERATION: Final = re.compile(
    r"""
    (no_)?(log|logging|timing|tensorboard|wandb|profile|eval|ckpt|check_for|recompute|overlap)(_\w+)?
    | \w+_interval | \w+_timeout\w* | num_workers | manual_gc\w* | \w+_fusion | cuda_graph\w+
    | micro_batch_size | \w*parallel(_size)? | \w*pipeline\w+ | use_distributed_optimizer
    # The data is compared by what its files hold.
    | (train_|valid_|test_)?data_path | blend | (per_split_)?data_args_path
    """,
    re.VERBOSE,
)
_OF_PLACE: Final = re.compile(
    r"""
    (\w+_)?(out|output|work|tmp|scratch|staging|cache|dump|record|trace|metrics)
        _(dir|folder|path|file)
    | non_persistent_\w+_dir | (\w+_)?(host|hostname|addr|address|port) | (node|local)_rank
    | (slurm_|otel_)?(run|job|pod|node|service)_(name|id|tag|list)
    """,
    re.VERBOSE,
)
_OF_LOADING: Final = frozenset(
    name
    for treatment in (Treatment.SELECTS, Treatment.RESETS, Treatment.FIXED)
    for name in FLAGS[treatment].split()
)
_OF_SAVING: Final = frozenset(
    f"{FLAGS[Treatment.OVERRULED]} {FLAGS[Treatment.PASSED_ON]}".split()
) - {"train_iters", "train_samples"}
_MOST_FILES: Final = 16
"""Any further values of an option count as they are written, so that a start stays quick."""


def training_options(arguments: Sequence[str]) -> dict[str, str]:
    """Return the command's skips, seed and hyperparameters."""
    return {name: value for name, value in _options(arguments) if is_hyperparameter(name)}


def option_digests(arguments: Sequence[str]) -> dict[str, str]:
    """Return a digest of each option's value as it is written, by field name."""
    options = _options(without_log_names(arguments))
    return {name: _digest(value) for name, value in options if _is_compared(name)}


def content_digests(arguments: Sequence[str]) -> dict[str, str]:
    """Return the same for the options that name files, with each file's content for its path."""
    values: dict[str, list[str]] = {}
    for option in differences((), without_log_names(arguments)):
        name = field_name(option.name)
        words = re.findall(r"[^\0,\[\]]+", "\0".join(shlex.split(option.new or "")))
        # What follows the value of any option may be a positional argument.
        counts = _is_compared(name) and may_change_training(name)
        values.setdefault(name, []).extend(words if counts else words[1:])
    return {
        name: " ".join(found or _digest(word) for word, found in zip_longest(words, sums))
        for name, words in values.items()
        if any(sums := [checksum(word, name) for word in words[:_MOST_FILES]])
    }


def is_hyperparameter(name: str) -> bool:
    """Return whether an option is one of the `training_options`."""
    return _OF_TRAINING.fullmatch(name) is not None and may_change_training(name)


def may_change_training(name: str) -> bool:
    """Return False for an option that is known to decide only logs, saves or speed."""
    return not (name in _OF_SAVING or _OF_OPERATION.fullmatch(name))


def scales_with_batch(name: str) -> bool:
    """Return whether an option is the batch size, or part of the learning rate's schedule."""
    return bool({"batch", "lr"} & set(name.split("_")))


def _options(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the flags and Bridge's overrides by field name, however their values are spelled."""
    for option in differences((), arguments):
        values = " ".join(last_values(arguments, option.name)) if option.name else option.new
        words = re.findall(r"[^\s,\[\]]+", values or "")
        yield field_name(option.name), " ".join(normalized(word) or word for word in words)


def _is_compared(name: str) -> bool:
    """Leave out what differs between the jobs of a chain, and the flags that `load_flags` has."""
    return not (name in _OF_LOADING or name.startswith("exit_") or _OF_PLACE.fullmatch(name))


def _digest(value: str) -> str:
    return xxh3_64_hexdigest(value.encode(errors="replace"))
