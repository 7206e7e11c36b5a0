"""Gives code that wraps Megatron-LM's training loop the same access to Megatron Bridge's."""

from __future__ import annotations

from argparse import Namespace
from typing import Any, ClassVar, Final

from everstep.trainer.hooks import library
from everstep.trainer.hooks.bridge import config as bridge_config
from everstep.trainer.hooks.bridge import mimo_calls
from everstep.trainer.hooks.bridge.config import PRETRAIN_MIMO
from everstep.trainer.hooks.names import in_module
from everstep.trainer.hooks.wrapping import Call

SETUP_MIMO: Final = "megatron.bridge.training.setup_megatron_mimo"
TRAIN_MIMO: Final = "megatron.bridge.training.train_megatron_mimo"


def _in(module: str, *names: str) -> dict[str, str]:
    return dict(zip(names, in_module(module, *names), strict=True))


class Bridge(library.Library):
    """Access to Megatron Bridge's loop. `state` is its GlobalState, once `pretrain` was called."""

    LOOP: ClassVar[str] = "megatron.bridge.training.train"
    ELSEWHERE: ClassVar[dict[str, str]] = {
        "setup_model_and_optimizer": "megatron.bridge.training.setup:_build_distributed_model",
        "build_train_valid_test_data_iterators": (
            "megatron.bridge.training.setup:setup_data_iterators"
        ),
        "build_pretraining_data_loader": (
            "megatron.bridge.data.loaders:build_pretraining_data_loader"
        ),
        "train": "megatron.bridge.training.pretrain:train",
        "dummy_train_step": "megatron.bridge.training.train:_dummy_train_step",
        "evaluate": "megatron.bridge.training.eval:evaluate",
        "num_floating_point_operations": (
            "megatron.bridge.training.utils.flop_utils:num_floating_point_operations"
        ),
        **_in(
            "megatron.bridge.training.checkpointing", "save_checkpoint", *library.IN_CHECKPOINTING
        ),
        # Megatron-LM has no counterparts of these.
        **_in(
            "megatron.bridge.training.pretrain",
            *("_pretrain", "runtime_config_update", "setup", "_cleanup_after_pretrain_failure"),
        ),
        **_in(
            "megatron.bridge.training.setup", "create_checkpoint_manager", "_should_load_checkpoint"
        ),
    }
    LOGGED_MICROBATCHES: ClassVar[str] = (
        "megatron.bridge.training.utils.train_utils:get_num_microbatches"
    )

    def __init__(self) -> None:
        self.state: Any = None
        self._arguments: Namespace | None = None

    def iteration(self, call: Call) -> int:
        return self.first_iteration()

    def arguments(self) -> Namespace:
        self._arguments = self._arguments or bridge_config.flags_of(self.state.cfg)
        return self._arguments

    def parsed_arguments(self) -> Namespace:
        return self.arguments()

    def training_settings(self) -> list[Any]:
        return [self.state.cfg.train]

    def checks_losses(self) -> bool:
        return bool(self.state.cfg.rerun_state_machine.check_for_nan_in_loss)

    def counters(self) -> Any:
        return self.state.train_state

    def first_iteration(self) -> int:
        return int(self.counters().step)

    def seq_length(self) -> int:
        """Return the number of tokens in a sample."""
        return int(self.state.cfg.model.seq_length)

    def forget(self) -> None:
        self.state = self._arguments = None

    def is_saving(self) -> bool:
        from megatron.bridge.training.checkpointing import is_empty_async_queue

        return self.state is not None and not is_empty_async_queue(self.state)

    def wait_for_saves(self) -> None:
        from megatron.bridge.training.checkpointing import maybe_finalize_async_save

        maybe_finalize_async_save(self.state, self.state.cfg.checkpoint, blocking=True)

    def validate(self, call: Call) -> None:
        bridge_config.switch_off(call.arguments["cfg"])
        call()

    def set_up(self, call: Call) -> Any:
        self.state = call.arguments["state"]
        self._arguments = None
        return call()


class BridgeMimo(Bridge):
    """Access to `pretrain_megatron_mimo`, which saves and evaluates with the usual loop's code."""

    ELSEWHERE: ClassVar[dict[str, str]] = Bridge.ELSEWHERE | {
        "_pretrain": f"{PRETRAIN_MIMO}:pretrain_megatron_mimo",
        "runtime_config_update": f"{PRETRAIN_MIMO}:megatron_mimo_runtime_config_update",
        "setup": f"{PRETRAIN_MIMO}:setup_megatron_mimo",
        "setup_model_and_optimizer": (
            "megatron.bridge.models.megatron_mimo:build_megatron_mimo_model"
        ),
        "_should_load_checkpoint": f"{SETUP_MIMO}:checkpoint_exists",
        "train": f"{PRETRAIN_MIMO}:train_megatron_mimo",
        "train_step": f"{TRAIN_MIMO}:train_step_megatron_mimo",
        **_in(PRETRAIN_MIMO, "_cleanup_after_pretrain_failure"),
        **_in(SETUP_MIMO, "create_checkpoint_manager"),
        **_in(TRAIN_MIMO, "training_log", "checkpoint_and_decide_exit"),
        **_in("megatron.bridge.data.megatron_mimo.loaders", "build_pretraining_data_loader"),
        **_in(
            mimo_calls.__name__,
            "get_forward_backward_func",
            "build_train_valid_test_data_iterators",
        ),
    }

    def seq_length(self) -> int:
        return int(self.state.cfg.dataset.seq_length)


def silence_errors() -> None:
    """Switch Bridge's error log off, because everstep shows an error once for all ranks."""
    from megatron.bridge.training import pretrain

    pretrain.logger.disabled = True


def bridge() -> Bridge:
    """Return the accessor for Megatron Bridge's loop, which this process runs."""
    found = library.current()
    assert isinstance(found, Bridge)
    return found
