"""Chooses the `Loop` of a job, so that the launcher and the commands need not ask which it is."""

from __future__ import annotations

from typing import Any

from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.loop import Loop


def loop_of(config: RunConfig) -> Loop[Any]:
    """Return the training loop that a job runs on."""
    if config.megatron.why_no_hooks:
        from everstep.trainer.launch.megatron.restarts import RestartsLoop

        return RestartsLoop(config)
    return loop_named(config.script.loop)(config)


def loop_named(name: str) -> type[Loop[Any]]:
    """Return the class for a value of script.loop, without importing the other loop."""
    if name == "megatron":
        from everstep.trainer.launch.megatron.loop import MegatronLoop

        return MegatronLoop
    from everstep.trainer.launch.own_loop.loop import OwnLoop

    return OwnLoop
