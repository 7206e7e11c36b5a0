"""The options by which two experiments differ, in a form in which they can be compared."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import PurePath
from typing import Final

from xxhash import xxh3_64_hexdigest

from everstep.elastic.config.command_line import differences, field_name, last_values
from everstep.elastic.config.log_names import without_log_names
from everstep.elastic.run_files.redaction import secrets_of_command
from everstep.trainer.config.checkpoint_flags import FLAGS, Treatment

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


def training_options(arguments: Sequence[str]) -> dict[str, str]:
    """Return the command's skips, seed and hyperparameters."""
    return {name: value for name, value in _options(arguments) if is_hyperparameter(name)}


def option_digests(arguments: Sequence[str]) -> dict[str, str]:
    """Return a digest of each option's value, by field name.

    Left out are the loading flags, which are compared as Megatron has parsed them, and what differs
    between any two jobs of a chain: hosts, the names of logs and outputs, secrets, and the time to
    exit.
    """
    return {
        name: xxh3_64_hexdigest(value.encode(errors="replace"))
        for name, value in _options(without_log_names(arguments))
        if not (name in _OF_LOADING or name.startswith("exit_") or _OF_PLACE.fullmatch(name))
        if not secrets_of_command([f"--{name}", value])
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
        first, *rest = re.findall(r"[^\s,\[\]]+", values or "") or [""]
        # A file may be staged anywhere, and a path after the values is a positional argument.
        words = [PurePath(first).name, *(word for word in rest if "/" not in word)]
        yield field_name(option.name), " ".join(map(_normalized, words))


def _normalized(word: str) -> str:
    try:
        return f"{float(word):.15g}"
    except ValueError:
        return word
