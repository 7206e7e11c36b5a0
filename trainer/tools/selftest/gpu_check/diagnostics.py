"""What a bug report needs besides the results: versions, the host, settings and logs."""

from __future__ import annotations

import os
import platform
import re
import shutil
import subprocess
from contextlib import suppress
from importlib import metadata
from pathlib import Path

import psutil

import everstep
from everstep.elastic.run_files.redaction import REDACTED, SECRET_NAME
from everstep.trainer.config.versions import installed_version
from everstep.trainer.tools.selftest.commands import log_tail

PACKAGES = re.compile(
    r"torch$|nvidia|transformer.engine|flash.attn|apex|(pytorch.)?triton|numpy|grpcio|protobuf"
    r"|pydantic$|msgspec"
)
SETTINGS = ("CUDA_", "CUBLAS_", "CUDNN_", "NCCL_", "GLOO_", "TORCH_", "PYTORCH_", "NVTE_", "OMP_")
"""The prefixes of the environment variables that are reported."""
LOGS = ("log", "*.log", "journal.jsonl", "verify.json")

# Even if every check fails, the file must stay small enough to attach.
LOG_BYTES = 16_000
MAX_LOGS = 40


def versions() -> dict[str, str | None]:
    """Return the versions of Python, everstep, and the packages that affect a job."""
    installed = {each.name for each in metadata.distributions() if PACKAGES.match(each.name or "")}
    return {
        "everstep": everstep.__version__,
        "python": platform.python_version(),
        **{name: installed_version(name) for name in ("megatron-core", *sorted(installed))},
    }


def host() -> dict[str, object]:
    """Describe the operating system, the memory, and the GPUs with their driver and links."""
    shared = Path("/dev/shm")
    return {
        "system": platform.platform(),
        "cpus": len(os.sched_getaffinity(0)),
        "memory_bytes": psutil.virtual_memory().total,
        "shared_memory_bytes": shutil.disk_usage(shared).total if shared.is_dir() else None,
        "gpus": _nvidia_smi("--query-gpu=name,driver_version,memory.total", "--format=csv"),
        "topology": _nvidia_smi("topo", "--matrix"),
    }


def environment() -> dict[str, str]:
    """Return the variables that configure the GPU libraries."""
    names = (name for name in sorted(os.environ) if name.startswith(SETTINGS))
    return {name: REDACTED if SECRET_NAME.search(name) else os.environ[name] for name in names}


def logs(folder: Path) -> dict[str, str]:
    """Return the end of each log in `folder`. Launchers' logs precede ranks'."""
    # A running job may delete a folder at any time, which `os.walk` tolerates.
    paths = [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]
    found: dict[str, str] = {}
    for path in sorted(paths, key=lambda path: (len(path.parts), path)):
        if len(found) < MAX_LOGS and any(map(path.match, LOGS)):
            with suppress(OSError):
                if text := log_tail(path, LOG_BYTES):
                    found[str(path.relative_to(folder))] = text
    return found


def _nvidia_smi(*arguments: str) -> list[str]:
    try:
        ended = subprocess.run(["nvidia-smi", *arguments], capture_output=True, timeout=20)
    except (OSError, subprocess.TimeoutExpired) as error:
        return [str(error)]
    return (ended.stdout + ended.stderr).decode(errors="replace").splitlines()
