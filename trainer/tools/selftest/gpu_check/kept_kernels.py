"""Checks that the compilers accept kernels which have come through the run directory."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from everstep.trainer.features.warm_up import kernels
from everstep.trainer.tools.selftest.commands import RunError
from everstep.trainer.tools.selftest.gpu_check import remedies
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, needs, promise

_PROGRAM = """
import sys, torch
from torch._dynamo.utils import counters
values = torch.linspace(-3, 3, 4096, device=sys.argv[1])
result = torch.compile(lambda x: torch.nn.functional.gelu(x + 1).sum())(values)
print(counters["inductor"]["fxgraph_cache_hit"], result.item().hex())
"""


def on_a_new_node(session: Session, device: str = "cuda") -> Iterator[Row]:
    """Compile a function, replace the caches by their unpacked archive, and compile it again."""
    if session.machine.is_emulated:
        yield needs("a real GPU", remedies.REAL_GPUS)
        return
    logs = session.folder / "kept-kernels"
    archive = kernels.archive_of(logs, stage=0, stages=1)
    assert archive is not None
    with TemporaryDirectory() as temporary:
        caches = Path(temporary, "caches")
        names = "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "CUDA_CACHE_PATH"
        folders = {name: caches / name for name in names}
        _, first = _compile(session, folders, device)
        kernels.pack(archive, folders, since=0, until=math.inf)
        caches.rename(Path(temporary, "old node"))
        kernels.unpack(logs, folders)
        hits, second = _compile(session, folders, device)
    yield promise("a new node compiles nothing again", hits == "1")
    yield promise("its kernel gives the same bits", first == second)


def _compile(session: Session, folders: dict[str, Path], device: str) -> list[str]:
    """Return the number of graphs that Inductor has found in its cache, and their result."""
    command = [sys.executable, "-c", _PROGRAM, device]
    variables = os.environ | {name: str(folder) for name, folder in folders.items()}
    try:
        ended = subprocess.run(
            command, env=variables, capture_output=True, text=True, timeout=session.limit_seconds
        )
    except subprocess.TimeoutExpired as error:
        raise RunError(f"torch.compile took more than {error.timeout:.0f} s.") from None
    if ended.returncode:
        raise RunError(f"torch.compile has failed:\n{ended.stderr}")
    return ended.stdout.split()[-2:]
