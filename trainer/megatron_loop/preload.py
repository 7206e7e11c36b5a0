"""The imports that the fork server makes for the workers of Megatron's loop.

They are the script's own first imports, for as long as it has set no variable. An import in the
fork server must not initialize CUDA, which Megatron's does in version 0.21, and with Transformer
Engine. In that case the fork server imports only torch, and each worker's standby does the rest.
"""

from functools import partial
from itertools import takewhile

import everstep.trainer.megatron_loop.rank.error_reports
import everstep.trainer.megatron_loop.rank.generation
import everstep.trainer.megatron_loop.worker.supervisor
from everstep.trainer.megatron_loop.adapter.imports import BRIDGE
from everstep.trainer.megatron_loop.adapter.preloading import is_plain, preload
from everstep.trainer.model.megatron_import import may_precede_fork
from everstep.trainer.script import snapshot
from everstep.trainer.script.snapshot import Import

TORCH = (Import("torch._dynamo"), Import("torch.distributed.checkpoint"))
"""The parts of torch that Megatron needs. They take half of its time, and start no CUDA."""


def _preload(seen: tuple[Import, ...]) -> None:
    # Bridge's many dependencies may start threads, which a fork would lose.
    first = takewhile(lambda each: not (each.variables or each.module.startswith(BRIDGE)), seen)
    of_torch = TORCH * is_plain(seen)
    for imports in (*first, *of_torch), of_torch:
        if imports and may_precede_fork(partial(preload, imports)):
            preload(imports)
            return


# Megatron may be the user's checkout, and a fork server may be replaced long after the job's start.
snapshot.install()
if code := snapshot.current():
    _preload(code.imports)

__all__ = ["everstep"]
