"""Reads the ConfigContainer of a script that calls Megatron Bridge's `pretrain` or `finetune`.

Most of its fields are named like Megatron-LM's flags. The rest of everstep receives them as such
flags, in a Namespace with `bridge` set.
"""

from __future__ import annotations

import os
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from functools import cache, partial
from typing import Any, Final, NoReturn

from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.config.base import MAX_STEPS
from everstep.trainer.hooks import arguments, installation
from everstep.trainer.hooks.bridge import mimo_config
from everstep.trainer.hooks.container import SECTIONS, Fields
from everstep.trainer.hooks.imports import BRIDGE_LOOP, when_imported
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.tripwires import NoHooks
from everstep.trainer.hooks.wrapping import Call, around

VALIDATE: Final = "runtime_config_update(cfg)"
PRETRAIN_MIMO: Final = "megatron.bridge.training.pretrain_megatron_mimo"
LOGGERS: Final = ("tensorboard_dir", "wandb_project", "mlflow_experiment", "comet_project")
"""The fields of the section `logger` that each switch a logger on."""
_RESTARTS: Final = {
    "ft": "enable_ft_package",
    "inprocess_restart": "enabled",
    "nvrx_straggler": "enabled",
}
"""The sections for Bridge's own fault tolerance, each with the field that enables it."""


def intercept(validate: Callable[[Call], NoReturn], end: Callable[[NoHooks], NoReturn]) -> None:
    """Pass the validation in Bridge's `pretrain` to `validate`, or `end` a read that has none.

    Importing Bridge is slow, so the wrappers are installed only when the script imports it.
    """

    def check_iterators(call: Call) -> Any:
        if not mimo_config.can_resume(call.arguments["build_data_iterators_fn"]):
            why = (
                "Bridge cannot resume with the script's build_data_iterators_fn; let it take "
                "train_state, and start at its consumed samples"
            )
            end(NoHooks(why))
        return call()

    def patch(name: Name, wrapper: Callable[[Call], Any]) -> None:
        if missing := name.missing():
            end(NoHooks(f"this Megatron Bridge lacks {missing}; use version 0.7 or 0.8"))
        around(*name.place(), wrapper)

    for text, wrapper in (
        (f"{BRIDGE_LOOP}:{VALIDATE}", validate),
        (f"{PRETRAIN_MIMO}:megatron_mimo_{VALIDATE}", validate),
        (f"{PRETRAIN_MIMO}:pretrain_megatron_mimo(build_data_iterators_fn)", check_iterators),
    ):
        name = Name.parse(text)
        when_imported(name.module, partial(patch, name, wrapper))


def validated(
    call: Call, set_world_size: Callable[[Namespace], None], notes: list[str]
) -> Namespace:
    """Let Bridge validate its configuration, and return that as flags."""
    config = call.arguments["cfg"]
    notes.extend(switch_off(config))
    if mimo_config.is_mimo(config):
        call()
        mimo_config.build_grids(config)
    else:
        set_world_size(flags_of(config))
        call()
        if config.train.num_epochs is not None:
            notes.append("train.num_epochs: The number of steps is not known in advance.")
    return final_flags(config)


def final_flags(config: Any) -> Namespace:
    """Return a validated configuration as flags, with the size and the length of the job."""
    flags = flags_of(config)
    if not mimo_config.is_mimo(config):
        flags.world_size = int(os.environ["WORLD_SIZE"])
        if config.train.num_epochs is not None:
            flags.train_iters = MAX_STEPS
    return flags


def loading_flags(config: Any) -> Namespace:
    """Return the flags that tell whether a restart would resume, from any version of Bridge."""
    validation = getattr(config, "validation", config.train)
    flags = dict(fields_of(config.train, validation, config.checkpoint))
    return Namespace(**flags | _start(config))


def switch_off_fusions(config: Any) -> list[str]:
    """Switch off the model's fusions that lack kernels, and return a note for each."""
    return installation.switch_off_fusions(getattr(config.model, "transformer", config.model))


def switch_off(config: Any) -> list[str]:
    """Change the settings that cannot work here or hinder recovery, and return a note for each."""
    notes = switch_off_fusions(config)
    for name, switch in _RESTARTS.items():
        if getattr(getattr(config, name), switch, False):
            setattr(config, name, None)
            reason = "everstep detects failures and slow GPUs, and restarts the ranks"
            notes.append(f"config.{name}: Switched off, because {reason}.")
    checkpoint = config.checkpoint
    if off := [name for name in ("save_optim", "save_rng") if not getattr(checkpoint, name)]:
        vars(checkpoint).update(dict.fromkeys(off, True))
        spelled = ", ".join(f"checkpoint.{name}" for name in off)
        reason = "a recovery from a checkpoint needs the full state"
        notes.append(f"{spelled}: Switched on, because {reason}.")
    for section in "train", "checkpoint":
        notes += arguments.switch_off(getattr(config, section), f"{section}.{{}}".format)
    return notes


@cache
def default_flags() -> dict[str, Any]:
    """Return the defaults of Megatron-LM's flags, whose parser is slow to build."""
    from megatron.training.arguments import add_megatron_arguments

    defaults: Namespace = add_megatron_arguments(ArgumentParser()).parse_args([])
    return vars(defaults)


def flags_of(config: Any) -> Namespace:
    """Return Megatron-LM's flags for the same job. Flags that Bridge lacks keep their defaults."""
    from megatron.core.datasets.gpt_dataset import GPTDatasetConfig

    flags = default_flags() | dict(fields_of(*_parts(config)))
    flags |= {
        "bridge": True,
        "peft": config.peft is not None,
        "group_query_attention": True,
        "dataloader_type": getattr(config.dataset, "dataloader_type", None),
        # Bridge has this field, and ignores it.
        "step_batch_size_schedule": None,
        "why_not_fewer": next(_obstacles(config), ""),
        "why_no_guests": next(_obstacles_to_guests(config), ""),
        "has_varying_lengths": not isinstance(config.dataset, GPTDatasetConfig),
        **_start(config),
    }
    if mimo_config.is_mimo(config):
        flags |= mimo_config.flags_of(config)
    return Namespace(**flags)


def set_flags(config: Any, flags: dict[str, Any]) -> None:
    """Assign Megatron-LM's `flags` in every section of `config` that has a field for them."""
    fields_of(*_parts(config), config.logger, config.rerun_state_machine).update(flags)


def fields_of(*sections: Any) -> Fields:
    """Return some sections of a configuration by the names of Megatron-LM's flags."""
    return Fields([(section, _field_names(section)) for section in sections])


def _parts(config: Any) -> list[Any]:
    inner = [getattr(config.model, "transformer", config.model)]
    if mimo_config.is_mimo(config):
        inner = [*mimo_config.language_parts(config)]
    return [*(getattr(config, name) for name in SECTIONS), *inner, config.model]


def _field_names(part: Any) -> set[str]:
    """Return the fields of all classes of `part`. A DistillationProvider gets its base late."""
    kinds = (kind for kind in type(part).__mro__ if is_dataclass(kind))
    return {field.name for kind in kinds for field in fields(kind)}


def _start(config: Any) -> dict[str, Any]:
    """Translate Bridge's checkpoint loading settings into --finetune, --load and --ckpt-step.

    With these flags, Megatron-LM would start at the same iteration as Bridge.
    """
    checkpoint = config.checkpoint
    # PEFT always resumes from `load`, because its initial weights are the pretrained checkpoint.
    flags = {"finetune": checkpoint.finetune and config.peft is None}
    load = path_of(checkpoint.load or "")
    if load.name.startswith("iter_") and load.name.removeprefix("iter_").isdecimal():
        flags |= {"load": str(load.parent), "ckpt_step": int(load.name.removeprefix("iter_"))}
    return flags


def _obstacles(config: Any) -> Iterator[str]:
    """Yield the reasons, beyond its flags, for which the job cannot run on fewer replicas."""
    if mimo_config.is_mimo(config):
        yield "Bridge's MIMO loop divides each microbatch evenly among the replicas of a module"
    if config.dist.use_decentralized_pg:
        yield "with dist.use_decentralized_pg, a snapshot fits only the same number of ranks"
    if config.dist.eval_context_parallel_size is not None:
        yield "dist.eval_context_parallel_size gives evaluations their own data-parallel layout"
    if getattr(config, "dpo", None) is not None:  # From 0.8 on.
        yield "everstep does not know which samples the DPO data loader gives to each replica"
    is_by_microbatch = getattr(config.dataset, "dataloader_type", None) != "batch"
    if is_by_microbatch and not getattr(config.dataset, "drop_last", True):
        yield "without dataset.drop_last, the last batch depends on the number of replicas"


def _obstacles_to_guests(config: Any) -> Iterator[str]:
    """Yield the reasons, beyond its flags, for which no replica can run at reduced TP."""
    if config.peft is not None:
        yield "config.peft adds adapters, which everstep cannot reshard to another TP degree"
    if getattr(config.model, "teacher", None) is not None:
        yield "distillation adds a teacher, which everstep cannot reshard to another TP degree"
    if getattr(config.model, "restore_modelopt_state", False):
        yield "model.restore_modelopt_state loads quantizers whose state a guest would lack"
    if getattr(getattr(config, "tensor_inspect", None), "enabled", False):
        yield "config.tensor_inspect would miss the tensors of a guest"
