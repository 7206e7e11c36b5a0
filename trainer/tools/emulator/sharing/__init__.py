"""Shared GPUs: more ranks than GPUs run real kernels and real NCCL, so that one GPU is enough.

Only the demo and the GPU check share GPUs. Ranks on one GPU take turns, and a collective spins
until its peers have had theirs, so the results count and the times do not.

The job's GPUs take the real ones in turn. NCCL refuses two ranks on one GPU of a host, so each
process poses as a host of its own, and they talk through sockets. NVML's readings belong to no
rank, and none is timed as a straggler.
"""

from __future__ import annotations

import os
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from everstep.trainer.tools.emulator.imports import after_import

VARIABLE: Final = "EVERSTEP_SHARED_GPUS"
"""The job's number of GPUs and the real one, as in 4/1. It needs `STARTUP` on the path."""
STARTUP: Final = Path(__file__).with_name("sharing_startup")
_OVER_SOCKETS: Final = {
    "NCCL_NET": "Socket",
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",
    "NCCL_MNNVL_ENABLE": "0",
}


def shared_gpus(wanted: int, real: int) -> AbstractContextManager[Any]:
    """Return a context whose new processes have `wanted` GPUs, if need be by sharing the `real`."""
    path = os.pathsep.join(filter(None, [str(STARTUP), os.environ.get("PYTHONPATH")]))
    variables = {VARIABLE: f"{wanted}/{real}", "PYTHONPATH": path, **_OVER_SOCKETS}
    return patch.dict(os.environ, variables if wanted > real else {})


def install() -> None:
    """Put this process on a real GPU, whichever launcher has started it."""
    wanted, real = map(int, os.environ[VARIABLE].split("/"))
    if "LOCAL_RANK" in os.environ:
        os.environ["LOCAL_RANK"] = str(int(os.environ["LOCAL_RANK"]) % real)
    _pose_as_host()
    os.register_at_fork(after_in_child=_pose_as_host)

    def take_turns(accelerators: Any) -> None:
        index_of = accelerators.accelerator_of
        accelerators.accelerator_of = lambda device, cluster, present: (
            index_of(device, cluster, wanted) % real if present else None
        )

    def replace(module: str, **functions: object) -> None:
        after_import(f"everstep.trainer.{module}", lambda it: vars(it).update(functions))

    after_import("everstep.trainer.base.accelerators", take_turns)
    replace("launch.gpu_count", count_accelerators=lambda: wanted)
    replace("burn_in.admission", accelerator_name=lambda _: "")
    replace("features.hangs.own_time", _shortest=lambda _: 0.0)


def _pose_as_host() -> None:
    # In `os.environ`, a launcher would pass its own name on to its ranks.
    os.putenv("NCCL_HOSTID", f"process-{os.getpid()}")
