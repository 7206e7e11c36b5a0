"""The launchers that everstep is compared with, on real GPUs or else on emulated ones."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

from benchmarks.lib.common import ROOT
from everstep.trainer.launch import gpu_count
from everstep.trainer.tools.selftest.gpu_check import launchers
from everstep.trainer.tools.selftest.gpu_check.launchers import Launcher
from everstep.trainer.tools.selftest.gpu_check.records import Records
from everstep.trainer.tools.selftest.gpu_check.session import is_emulated

NVRX = ROOT / ".venv-conda/packages/nvrx"
"""An add-on of versions.mk. It is separate because Megatron imports NVRx if it can."""

_UNSHARED = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
"""If agent and ranks share a store, restarted ranks find the stale keys of the previous start."""
_RESTARTING = "--standalone", "--max-restarts=1", "--monitor-interval=0.05"
TORCHRUN = Launcher(
    "torchrun", lambda _: ("-m", "torch.distributed.run", *_RESTARTING), environment=_UNSHARED
)
FT_LAUNCHER = Launcher(
    "ft_launcher",
    lambda _: (
        *("-m", "nvidia_resiliency_ext.fault_tolerance.launcher", *_RESTARTING),
        *("--workers-stop-timeout=1", "--ft-gpu-memory-poll-interval=0.1"),
        "--ft-rank-section-timeouts=setup:600,step:180,checkpointing:420",
    ),
    flags="--enable-ft-package",
    packages=NVRX,
)


def has_real_gpus() -> bool:
    """Return whether jobs run on real GPUs."""
    return not is_emulated() and gpu_count.count_accelerators() != 0


def kill_between_checkpoints(folder: Path, interval: int) -> str:
    """Return the flags of a job that is killed half an interval after its first checkpoint."""
    kill_in, saved = interval + interval // 2 + 1, folder / "checkpoints"
    return f"--save {saved} --load {saved} --save-interval {interval} --kill-in {kill_in}"


def run(launcher: Launcher, folder: Path, ranks: int, *flags: str, limit_seconds: float) -> Records:
    """Run a job like `launchers.run`, on emulated GPUs if this machine has no others."""
    launcher = with_gpus(launcher, folder, ranks)
    return launchers.run(launcher, folder, ranks, *flags, limit_seconds=limit_seconds)


def with_gpus(launcher: Launcher, folder: Path, ranks: int) -> Launcher:
    """Put the launcher in the emulator, if this machine has no GPUs."""
    if gpu_count.count_accelerators() != 0:
        return launcher
    emulator = "-m", "tests.emulator", "--gpus", str(ranks + launcher.spares), "--"
    line = *emulator, sys.executable, *launcher.arguments(folder)
    return replace(launcher, arguments=lambda _: line)
