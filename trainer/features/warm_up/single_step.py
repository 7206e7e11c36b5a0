"""Makes Megatron take one step from new weights, without checkpoints, loggers or profilers."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import cache
from typing import Any, Final, NoReturn

import torch

from everstep.trainer.base import unwinding
from everstep.trainer.base.errors import Interrupted
from everstep.trainer.features.snapshots.added_state import audit
from everstep.trainer.hooks import arguments, data_indexes, library
from everstep.trainer.hooks.bridge import config as bridge_config
from everstep.trainer.hooks.wrapping import Call

_FLAGS_OFF: Final = (
    *("moe_use_upcycling", "log_straggler", "run_workload_inspector_server"),
    *("profile", "use_nsys_profiler", "use_pytorch_profiler", "record_memory_history"),
)


class SingleStep:
    """The hooks of a warm-up. `refuse` ends it, with what the script was about to do.

    `took` gets the seconds of the step.
    """

    def __init__(self, refuse: Callable[[str], NoReturn], took: Callable[[float], None]) -> None:
        self._refuse = refuse
        self._took = took

    def validate(self, call: Call) -> Any:
        arguments.edit(call.arguments["args"], _switch_off)
        return call()

    def validate_bridge(self, call: Call) -> None:
        config = call.arguments["cfg"]
        vars(config.logger).update(dict.fromkeys(bridge_config.LOGGERS))
        config.checkpoint.async_save = False
        for section in config.profiling, config.straggler:
            _switch_off(section)
        call()

    def skip(self, _: Call) -> None:
        """Leave out a call whose result nothing needs."""

    def load(self, _: Call) -> tuple[int, ...]:
        """Return what Megatron returns when it finds no checkpoint."""
        return (0,) * audit.results_of_load()

    def refuse_load(self, _: Call) -> NoReturn:
        self._refuse("loads a distributed checkpoint by itself")

    def train_step(self, call: Call) -> NoReturn:
        began = time.monotonic()
        call()
        torch.cuda.synchronize()
        self._took(time.monotonic() - began)
        # A rank reads Megatron's source after its first step, and keeps what it has parsed.
        audit.why_not_by_code(library.current().arguments())
        unwinding.leave(Interrupted())


class CachedIndexes:
    """Refuses a warm-up in which every rank would build the data indexes, and rank 0 save none."""

    def __init__(self, refuse: Callable[[str], NoReturn]) -> None:
        self._refuse = refuse
        self._digests_in = cache(data_indexes.digests_in)

    def build(self, call: Call) -> Any:
        dataset = call.arguments["self"]
        folder = data_indexes.cache_of(dataset)
        if folder is not None and dataset.unique_description_hash not in self._digests_in(folder):
            self._refuse("has yet to build its data indexes")
        return call()


def _switch_off(settings: object) -> None:
    for name in _FLAGS_OFF:
        if getattr(settings, name, False):
            setattr(settings, name, False)
