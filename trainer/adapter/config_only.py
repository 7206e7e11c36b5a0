"""Gives flags to a script that has only a config container, as with `megatron.training.api`.

Such a script parses nothing, and Megatron has no `args`. everstep makes its own, which Megatron
never sees: a view of the container, with the parser's defaults for the flags that it lacks. They
pass the hooks of parsing and validation like any others, so a plan's edits land in the container.
"""

from __future__ import annotations

import os
from argparse import ArgumentParser, Namespace
from typing import Any, Final

from everstep.trainer.hooks import hooks, library
from everstep.trainer.hooks.arguments import PARSE, VALIDATE
from everstep.trainer.hooks.container import View
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.wrapping import Call

_API: Final = "megatron.training.api:pretrain(config)?"


def _enter(call: Call) -> Any:
    config = call.arguments.get("config") or call.arguments.get("cfg_container")
    if not (config is None or Name.parse(_API).missing() or library.has_flags_for(config)):
        _supply_flags(config)
    return call()


def _supply_flags(config: Any) -> None:
    from megatron.training.arguments import add_megatron_arguments

    in_container = {*vars(View(Namespace(), config))}
    defaults = vars(add_megatron_arguments(ArgumentParser()).parse_args([]))
    args = Namespace(**{name: it for name, it in defaults.items() if name not in in_container})
    args.rank = int(os.environ.get("RANK", 0))
    args.world_size = int(os.environ.get("WORLD_SIZE", 1))
    hooks.replace(library.MadeFlags, "args", args)
    hooks.replace(library.MadeFlags, "config", config)
    flags = hooks.passed_through(PARSE, lambda: View(args, config))()
    hooks.passed_through(VALIDATE, _derive)(flags)


def _derive(args: Namespace) -> Namespace:
    """Fill in what everstep reads of the values that Megatron's validation derives."""
    model = args.tensor_model_parallel_size * args.pipeline_model_parallel_size
    args.data_parallel_size = max(1, args.world_size // (model * args.context_parallel_size))
    args.dataloader_type = args.dataloader_type or "single"
    if args.global_batch_size is None and not getattr(args, "step_batch_size_schedule", None):
        args.global_batch_size = args.micro_batch_size * args.data_parallel_size
    return args


CONFIG_ONLY: Final = Feature(
    "following a script without flags", permanent={_API: _enter, "pretrain": _enter}
)
