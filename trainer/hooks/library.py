"""The library whose training loop runs in this process: Megatron-LM, or Megatron Bridge.

The two loops have functions of the same names, but in other modules and with other arguments. Code
that wraps them in the same way for both goes through `current()`.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from typing import Any, ClassVar, cast

from everstep.trainer.hooks import definitions
from everstep.trainer.hooks.container import View
from everstep.trainer.hooks.wrapping import Call

IN_CHECKPOINTING = ("ensure_directory_exists", "maybe_save_dataloader_state", "schedule_async_save")
"""The functions that both libraries call from their module `checkpointing`."""


class MadeFlags:
    """The `args` that `config_only` has made for a script without flags, and their container."""

    args: ClassVar[Namespace | None] = None
    config: ClassVar[Any] = None


def has_flags_for(config: object) -> bool:
    """Return whether the script has parsed flags, or has been given some for this container."""
    return _registered_args() is not None or MadeFlags.config is config


def _registered_args() -> Namespace | None:
    return getattr(sys.modules.get("megatron.training.global_vars"), "_GLOBAL_ARGS", None)


def view_of(args: Namespace, received: Any = None) -> Namespace:
    """Return `args` behind the container that `pretrain` has `received`, or else the global one.

    Up to 0.20, Megatron has no global container, and trains by `args`.
    """
    variables = sys.modules.get("megatron.training.global_vars")
    if variables is None or not hasattr(variables, "_GLOBAL_RUN_CONFIG"):
        return args
    config = received or variables._GLOBAL_RUN_CONFIG or MadeFlags.config
    return args if config is None else View(args, config)


def parsed_flags(pretrain: Call | None = None) -> Namespace | None:
    """Return the view of the flags if Megatron-LM has validated them, without importing it."""
    args = _registered_args() or MadeFlags.args
    received = pretrain.arguments.get("cfg_container") if pretrain else None
    return None if args is None else view_of(args, received)


class Library:
    """Access to Megatron-LM's training loop. `bridge.library.Bridge` adapts it to Bridge."""

    LOOP: ClassVar[str] = "megatron.training.training"
    ELSEWHERE: ClassVar[dict[str, str]] = {
        name: f"megatron.training.checkpointing:{name}" for name in IN_CHECKPOINTING
    }
    """The locations of the loop's functions that are not globals of the module `LOOP`."""
    LOGGED_MICROBATCHES: ClassVar[str] = "get_num_microbatches"
    """The name through which `training_log` gets the number of microbatches."""

    def locate(self, name: str) -> str:
        """Return ``module:name`` for a function of the loop, given its name in Megatron-LM."""
        return self.ELSEWHERE.get(name, f"{self.LOOP}:{name}")

    def iteration(self, call: Call) -> int:
        """Return the number of completed iterations at the time of an intercepted Megatron call.

        `call` is a call of `train_step`, of `checkpoint_and_decide_exit`, or of a function that
        saves a checkpoint.
        """
        given = call.arguments.get("iteration")
        # Up to 0.15, `train_step` has no such parameter.
        return int(self.arguments().curr_iteration if given is None else given)

    def arguments(self) -> Namespace:
        """Return the job's settings by the names of their flags, wherever Megatron keeps them."""
        return view_of(self.parsed_arguments())

    def parsed_arguments(self) -> Namespace:
        """Return Megatron's `args` itself, in which a script or a fork may keep its own values."""
        from megatron.training import get_args

        args: Namespace = get_args() or cast(Namespace, MadeFlags.args)
        return args

    def training_settings(self) -> list[Any]:
        """Return the objects that have, and take, flags such as --train-iters."""
        return [self.arguments()]

    def checks_losses(self) -> bool:
        """Return whether the job's settings have each microbatch's loss checked for a NaN."""
        return bool(getattr(self.arguments(), "check_for_nan_in_loss_and_grad", False))

    def counters(self) -> Any:
        """Return Megatron's `args` or `TrainState`, whichever counts iterations and samples."""
        from megatron.training import global_vars

        state = getattr(global_vars, "get_train_state", global_vars.get_args)()
        # 0.20.1 has a TrainState, but it only mirrors the counters, and no checkpoint restores it.
        return state if hasattr(state, "resume_iteration") else global_vars.get_args()

    def first_iteration(self) -> int:
        """Return the number of iterations that are complete when the loop begins."""
        return int(self.counters().iteration)

    def current_step(self) -> int:
        """Return the number of the step that is running, or before the loop that of its first."""
        # Up to 0.20, the counters are `args`, whose `iteration` stays as it was loaded.
        return int(getattr(self.counters(), "curr_iteration", self.first_iteration()))

    def step_size(self) -> tuple[int, ...]:
        """Return the coming step's batch size, microbatch size and sequence length."""
        from megatron.core.num_microbatches_calculator import get_current_global_batch_size

        args = self.parsed_arguments()
        sizes = (getattr(args, name, None) or 0 for name in ("micro_batch_size", "seq_length"))
        return get_current_global_batch_size(), *sizes

    def forget(self) -> None:
        """Let go of the objects of a call of `pretrain` that has ended."""

    def is_saving(self) -> bool:
        """Return whether an asynchronous save is in progress. All ranks get the same answer."""
        is_empty = _of_async_saves("is_empty_async_queue")
        return is_empty is not None and not is_empty()

    def wait_for_saves(self) -> None:
        """Wait for the asynchronous saves, and finalize them. All ranks must call this."""
        if finalize := _of_async_saves("maybe_finalize_async_save"):
            finalize(blocking=True)


def _of_async_saves(name: str) -> Any:
    """Return a function, or None. Only the jobs with --async-save require that it exists."""
    module = "megatron.training.async_utils"
    return getattr(sys.modules.get(definitions.moved_to(module, name) or module), name, None)


_current = Library()


def current() -> Library:
    """Return the accessor for this process's training loop, by default Megatron-LM's."""
    return _current


def use(library: Library) -> None:
    """Select Megatron-LM's or Bridge's loop for this process, before any function is wrapped."""
    global _current
    _current = library
