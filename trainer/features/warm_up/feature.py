"""What everstep uses of Megatron to warm up a process. No other process installs these hooks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NoReturn

from everstep.trainer.base.errors import CannotStay
from everstep.trainer.features.warm_up.single_step import CachedIndexes, SingleStep
from everstep.trainer.hooks import hooks, library
from everstep.trainer.hooks.arguments import VALIDATE
from everstep.trainer.hooks.bridge import config as bridge_config
from everstep.trainer.hooks.bridge.library import Bridge
from everstep.trainer.hooks.data_indexes import INDEX_BUILDERS
from everstep.trainer.hooks.hooks import Feature, Table
from everstep.trainer.hooks.names import in_module

_BRIDGE = "megatron.bridge.training"
_FSDP = "megatron.core.distributed.fsdp.src.megatron_fsdp.param_and_grad_buffer"
_COLD = "Spares stay cold."
_IN_BOTH_LOOPS: Final[Table] = {
    "train_step": SingleStep.train_step,
    "save_checkpoint": SingleStep.skip,
    # Rank 0 has run `make` already.
    "megatron.core.datasets.utils:compile_helpers from 0.13": SingleStep.skip,
    # The invented activations may lead to a NaN, and the invented shards do not add up.
    "megatron.core.rerun_state_machine:RerunStateMachine.validate_result": SingleStep.skip,
    f"{_FSDP}:validate_uneven_dtensor from 0.14": SingleStep.skip,
    "torch.distributed.checkpoint.filesystem:FileSystemReader.read_data": SingleStep.refuse_load,
}
_INDEXES: Final[Table] = dict.fromkeys(INDEX_BUILDERS, CachedIndexes.build)
_SERVICES: Final = (
    "megatron.training.initialize:init_persistent_async_worker from 0.13",
    *in_module(
        "megatron.training.global_vars",
        *(
            "_set_tensorboard_writer from 0.13",
            "_set_wandb_writer from 0.13",
            "_set_one_logger from 0.13",
            "_set_telemetry from 0.21",
        ),
    ),
)

WARM_UP: Final = Feature(
    "warming up spares",
    without=_COLD,
    hooks={
        SingleStep: {
            **_IN_BOTH_LOOPS,
            **dict.fromkeys(_SERVICES, SingleStep.skip),
            VALIDATE: SingleStep.validate,
            "load_checkpoint": SingleStep.load,
        },
        CachedIndexes: _INDEXES,
    },
)

BRIDGE_WARM_UP: Final = Feature(
    "warming up spares on Bridge's loop",
    without=_COLD,
    hooks={
        SingleStep: {
            **_IN_BOTH_LOOPS,
            bridge_config.VALIDATE: SingleStep.validate_bridge,
            f"{_BRIDGE}.initialize:compile_helpers": SingleStep.skip,
            "_should_load_checkpoint": SingleStep.skip,
            f"{_BRIDGE}.setup:_load_checkpoint_from_path": SingleStep.skip,
        },
        CachedIndexes: _INDEXES,
    },
)


def attach(
    refuse: Callable[[str], NoReturn], took: Callable[[float], None], *, is_spare: bool
) -> None:
    """Make the script that is starting end after one step. Raises CannotStay."""
    feature = BRIDGE_WARM_UP if isinstance(library.current(), Bridge) else WARM_UP
    if why := feature.why_off():
        raise CannotStay(why)
    hooks.install([feature])
    hooks.attach(library.current(), SingleStep(refuse, took))
    # A spare warms up only after the job has trained.
    if not is_spare:
        hooks.attach(CachedIndexes(refuse))
