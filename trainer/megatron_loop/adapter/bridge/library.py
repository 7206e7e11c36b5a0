"""Gives code that wraps Megatron-LM's training loop the same access to Megatron Bridge's."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from typing import Any, ClassVar

from everstep.trainer.megatron_loop.adapter import library
from everstep.trainer.megatron_loop.adapter.bridge import config as bridge_config
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around

PRIVATE = (
    "megatron.bridge.training.checkpointing:is_empty_async_queue",
    "megatron.bridge.training.checkpointing:maybe_finalize_async_save",
    "megatron.bridge.training.checkpointing:maybe_save_dataloader_state",
    "megatron.bridge.training.checkpointing:save_checkpoint",
    "megatron.bridge.training.eval:evaluate",
    "megatron.bridge.training.initialize:compile_helpers",
    "megatron.bridge.training.pretrain:_cleanup_after_pretrain_failure",
    "megatron.bridge.training.pretrain:logger",
    "megatron.bridge.training.pretrain:setup",
    "megatron.bridge.training.pretrain:train",
    "megatron.bridge.training.setup:_build_distributed_model",
    "megatron.bridge.training.setup:setup_data_iterators",
    "megatron.bridge.training.train:check_param_hashes_across_dp_replicas",
    "megatron.bridge.training.train:checkpoint_and_decide_exit",
    "megatron.bridge.training.train:save_checkpoint_and_time",
    "megatron.bridge.training.train:train_step",
)


class Bridge(library.Library):
    """Access to Megatron Bridge's loop. `state` is its GlobalState, once `pretrain` was called."""

    LOOP: ClassVar[str] = "megatron.bridge.training.train"
    ELSEWHERE: ClassVar[dict[str, str]] = {
        "setup_model_and_optimizer": "megatron.bridge.training.setup:_build_distributed_model",
        "build_train_valid_test_data_iterators": (
            "megatron.bridge.training.setup:setup_data_iterators"
        ),
        "train": "megatron.bridge.training.pretrain:train",
        "evaluate": "megatron.bridge.training.eval:evaluate",
    } | {
        name: f"megatron.bridge.training.checkpointing:{name}"
        for name in ("save_checkpoint", *library.IN_CHECKPOINTING)
    }

    def __init__(self) -> None:
        from megatron.bridge.training import initialize, pretrain
        from megatron.core.datasets import utils

        self.state: Any = None
        self._arguments: Namespace | None = None
        edit_config(bridge_config.switch_off)
        around(pretrain, "setup", self._set_up)
        # A failed or paused rank must keep its connections open, or its peers would report failures
        # of their own. Bridge's logger is off because everstep shows an error once for all ranks.
        around(pretrain, "_cleanup_after_pretrain_failure", lambda _: None)
        pretrain.logger.disabled = True
        # Bridge has imported this function before `workarounds` wrapped it.
        initialize.compile_helpers = utils.compile_helpers

    def iteration(self, call: Call) -> int:
        return self.first_iteration()

    def arguments(self) -> Namespace:
        self._arguments = self._arguments or bridge_config.flags_of(self.state.cfg)
        return self._arguments

    def counters(self) -> Any:
        return self.state.train_state

    def first_iteration(self) -> int:
        return int(self.counters().step)

    def is_saving(self) -> bool:
        from megatron.bridge.training.checkpointing import is_empty_async_queue

        return not is_empty_async_queue(self.state)

    def wait_for_saves(self) -> None:
        from megatron.bridge.training.checkpointing import maybe_finalize_async_save

        maybe_finalize_async_save(self.state, self.state.cfg.checkpoint, blocking=True)

    def on_tensorboard(self, follow: Callable[[Any], None]) -> None:
        from megatron.bridge.training import pretrain

        def set_up(call: Call) -> Any:
            if (writer := call.arguments["state"].tensorboard_logger) is not None:
                follow(writer)
            return call()

        around(pretrain, "setup", set_up)

    def _set_up(self, call: Call) -> Any:
        self.state = call.arguments["state"]
        return call()


def install() -> None:
    """Select Megatron Bridge's loop for this process. Call this after `workarounds.install`."""
    library.use(Bridge())


def bridge() -> Bridge:
    """Return the accessor for Megatron Bridge's loop that `install` has created."""
    found = library.current()
    assert isinstance(found, Bridge)
    return found


def edit_config(edit: Callable[[Any], object]) -> None:
    """Register a callback that edits the script's ConfigContainer before Bridge validates it."""
    from megatron.bridge.training import pretrain

    def validate(call: Call) -> None:
        edit(call.arguments["cfg"])
        call()

    around(pretrain, "runtime_config_update", validate)
