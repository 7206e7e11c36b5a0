"""The GPUs and library versions that a worker finds."""

from __future__ import annotations

from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path

import torch

from everstep.trainer.config.versions import installed_version
from everstep.trainer.tools.selftest.gpu_check.session import Machine, is_emulated
from everstep.trainer.tools.selftest.ranks import give, rank_server, run_forked

FP8_CAPABILITY = (8, 9)
FP4_CAPABILITY = (10, 0)


def look(folder: Path) -> Machine:
    """Query the machine in another process, so that this one can still fork and use no GPU."""
    with rank_server(folder) as server:
        machine: Machine = run_forked(server, _look, 1, folder, limit_seconds=60)[0]
    return machine


def _look(connection: Connection, *_: object) -> None:
    cards = tuple(map(torch.cuda.get_device_name, range(torch.cuda.device_count())))
    can_fp8 = bool(cards) and torch.cuda.get_device_capability() >= FP8_CAPABILITY
    has_fp8 = can_fp8 and find_spec("transformer_engine") is not None
    machine = Machine(
        cards=cards,
        torch=str(torch.__version__),
        megatron=str(installed_version("megatron-core")),
        nccl=tuple(torch.cuda.nccl.version()[:3]) if cards else (),
        has_fp8=has_fp8,
        has_fp4=has_fp8 and torch.cuda.get_device_capability() >= FP4_CAPABILITY,
        is_emulated=is_emulated(),
        # Asking each GPU would take a context on each.
        free_bytes=len(cards) * torch.cuda.mem_get_info()[0] if cards else 0,
    )
    give(connection, machine)
