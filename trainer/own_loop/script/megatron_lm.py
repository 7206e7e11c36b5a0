"""Runs a Megatron-LM script on everstep's loop, by replacing Megatron's `pretrain`.

Megatron's own parser reads the arguments. everstep checks them before Megatron validates them,
because validation derives further arguments, and because ignored arguments may require packages
that are not installed.
"""

from __future__ import annotations

import argparse
import inspect
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields
from functools import partial
from importlib import import_module
from importlib.metadata import distribution
from typing import Any, NoReturn
from unittest.mock import patch

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.own_loop.script import megatron_form as form
from everstep.trainer.own_loop.script.arguments import judge
from everstep.trainer.own_loop.script.container import least_workers, settings_of, start_calculator
from everstep.trainer.own_loop.script.whole_model import lone_groups
from everstep.trainer.script.recipe import train

UNDERSTOOD = frozenset(
    {"cfg_container", "train_valid_test_dataset_provider", "forward_step_func", "model_provider"}
    | {"model_type", "get_embedding_ranks", "get_position_embedding_ranks", "store"}
    | {"callbacks", "build_tokenizer"}
)
"""The arguments of `pretrain` that everstep uses, or that only affect Megatron's process groups."""


def intercept(notes: list[str]) -> None:
    """Replace Megatron's `pretrain`, before a script imports it."""
    from megatron import training
    from megatron.core import datasets
    from megatron.training import arguments

    # A checkout has the compiled data set helpers only after Megatron has trained with it once.
    with suppress(ImportError):
        installed = distribution("megatron-core").locate_file("megatron/core/datasets")
        datasets.__path__.append(str(installed))
    loggers: dict[str, bool] = {}
    arguments.validate_args = partial(_validate, arguments.validate_args, loggers, notes)
    ours = partial(_pretrain, inspect.signature(training.pretrain), loggers, notes)
    training.pretrain = training.training.pretrain = ours


def _validate(
    validate: Callable[..., Any], loggers: dict[str, bool], notes: list[str], args: Any, *more: Any
) -> Any:
    from megatron.core.transformer import MLATransformerConfig
    from megatron.training.arguments import add_megatron_arguments

    # An argument that this parser lacks is defined by the script itself.
    parser = add_megatron_arguments(argparse.ArgumentParser())
    usual = vars(parser.parse_args([]))
    typed = {word.partition("=")[0] for word in sys.argv}
    flags = {a.dest: flag for a in parser._actions for flag in a.option_strings if flag in typed}
    given = [name for name, value in usual.items() if getattr(args, name, value) != value]
    of_model = {field.name for field in fields(MLATransformerConfig)}
    idle = judge(given, of_model, lambda name: flags.get(name, name), notes)
    loggers.update(tensorboard=bool(args.tensorboard_dir), wandb=bool(args.wandb_project))
    idle += ("tensorboard_dir", "wandb_project", "overlap_p2p_comm")
    vars(args).update({name: usual[name] for name in idle})
    args.enable_one_logger = False
    if args.create_attention_mask_in_dataloader and (args.seq_length or 0) > 1024:
        notes.append(
            "Add --no-create-attention-mask-in-dataloader, because the attention masks are large "
            "and unused."
        )
    form.fit_to_packages(args, notes)
    args.world_size = form.world_size(least_workers(args))
    with patch.dict(os.environ, CUDA_DEVICE_MAX_CONNECTIONS="1"):
        return validate(args, *more)


def _pretrain(
    signature: inspect.Signature,
    loggers: dict[str, bool],
    notes: list[str],
    *some: Any,
    **named: Any,
) -> NoReturn:
    from megatron.core import package_info
    from megatron.training import arguments, global_vars

    if (package_info.MAJOR, package_info.MINOR) < (0, 19):
        raise ModelRefused(
            f"megatron-core {package_info.__version__} is too old for Megatron-LM scripts. Install "
            "0.19 or newer."
        )
    given = signature.bind(*some, **named).arguments
    if others := [name for name, value in given.items() if value and name not in UNDERSTOOD]:
        raise ModelRefused(
            f"The script calls pretrain with {', '.join(others)}, which everstep's loop does not "
            "support. Remove that from the call, and report metrics from the loss function."
        )
    args, container = global_vars.get_args(), given["cfg_container"]
    if args.dataloader_type not in (None, "single"):
        raise ModelRefused(
            f"--dataloader-type {args.dataloader_type}: The sample order depends on the parallel "
            "layout. Use single."
        )
    # Up to megatron-core 0.20, the parser starts the runtime services.
    if hasattr(global_vars, "initialize_runtime_services"):
        if not global_vars.is_run_config_initialized():
            global_vars.set_run_config(container)
        # Counting the steps of a batch size ramp needs the calculator, which the services restart.
        sizes = start_calculator(container.train, args.data_parallel_size, args.seq_length)
        container.finalize()
        sizes.destroy_num_microbatches_calculator()
        has_tokenizer = given.get("build_tokenizer", True)
        global_vars.initialize_runtime_services(args, build_tokenizer=has_tokenizer, training=True)
    model = getattr(container.model, "transformer", None)
    model = model or arguments.core_transformer_config_from_args(args)
    settings = settings_of(container, model, args.seq_length, notes)
    settings["train"] |= loggers
    if "--no-overlap-p2p-communication" in sys.argv:
        settings["model"]["megatron"] = {"overlap_p2p_comm": False}
    if provider := given.get("model_provider"):
        build: Callable[[], Any] = partial(provider, pre_process=True, post_process=True)
    else:
        build = form.builder_of(container.model, lone_groups())
    if callbacks := given.get("callbacks") or None:
        callbacks = import_module("megatron.training.callbacks").normalize_callbacks(callbacks)
    state = getattr(global_vars, "_GLOBAL_TRAIN_STATE", None)
    train(
        model=form.provider_of(build, args, model),
        loss=form.loss_of(given["forward_step_func"], args, state),
        config=settings,
        on_step=form.on_step_of(callbacks, settings["train"]["steps"]),
        **form.data_of(given["train_valid_test_dataset_provider"], container.train, settings),
    )
