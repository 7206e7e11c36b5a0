"""The places at which an exception passes from Megatron or everstep into the script's code."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from everstep.trainer.base import unwinding
from everstep.trainer.features.exits.later_calls import LaterCalls
from everstep.trainer.hooks.hooks import Feature, Table
from everstep.trainer.hooks.wrapping import Call

_WRAPPED_BY_SCRIPTS: Final = (
    *("setup_model_and_optimizer?", "build_train_valid_test_data_iterators?", "train?"),
    *("train_step?", "evaluate?", "save_checkpoint_and_time?", "checkpoint_and_decide_exit?"),
)


@dataclass(frozen=True)
class Exits:
    """The hooks that check exceptions, and tell the rank whether Megatron is still at work."""

    step_begins: Callable[[], None]
    set_finished: Callable[[bool], None]

    def check(self, call: Call) -> Any:
        try:
            return call()
        except BaseException as error:
            unwinding.check(error)
            raise

    def train_step(self, call: Call) -> Any:
        self.step_begins()
        return self.check(call)

    def pretrain(self, call: Call) -> Any:
        self.set_finished(False)
        try:
            result = self.check(call)
        except SystemExit as exit:
            self.set_finished(not exit.code)
            raise
        self.set_finished(True)
        return result


@dataclass(frozen=True)
class AfterTraining:
    """The hook that runs `action` between Megatron's work and what the script does afterwards."""

    action: Callable[[], None]

    def pretrain(self, call: Call) -> Any:
        result = call()
        self.action()
        return result


def _feature(pretrain: str, of_later_calls: Table) -> Feature:
    # A script's wrapper runs between the two kinds of hook, and either side may raise.
    checks = dict.fromkeys(_WRAPPED_BY_SCRIPTS, Exits.check)
    return Feature(
        "leaving the script",
        hooks={
            Exits: {**checks, "training_log?": Exits.check, "train_step?": Exits.train_step},
            LaterCalls: {**of_later_calls, "checkpoint_and_decide_exit?": LaterCalls.end_step},
        },
        inner_hooks={
            AfterTraining: {pretrain: AfterTraining.pretrain},
            Exits: {**checks, pretrain: Exits.pretrain},
            LaterCalls: {pretrain: LaterCalls.pretrain},
        },
    )


EXITS: Final = _feature(
    "pretrain?",
    {
        "megatron.training.arguments:parse_args?": LaterCalls.parse,
        "megatron.training.arguments:validate_args(args)?": LaterCalls.validate,
    },
)
BRIDGE_EXITS: Final = _feature(
    "_pretrain?",
    {
        "runtime_config_update(cfg)?": LaterCalls.validate_config,
        "_cleanup_after_pretrain_failure?": LaterCalls.postpone_cleanup,
    },
)
