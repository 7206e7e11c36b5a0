"""Runs `pretrain.py` with everstep, torchrun or ft_launcher, on one host.

The job runs on this machine's GPUs, or on emulated ones if it has none.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from benchmarks.gpu_check.session import is_emulated
from benchmarks.lib import common
from benchmarks.lib.common import ROOT, command, line_count, read_lines, wait_for
from benchmarks.lib.megatron_jobs.records import Records
from benchmarks.lib.peers.offspring import no_offspring
from benchmarks.lib.peers.systems import UNSHARED
from everstep.trainer.launch import preflight

SCRIPT = Path(__file__).with_name("pretrain.py")
NVRX = ROOT / ".venv-conda/packages/nvrx"
"""An add-on of versions.mk. It is separate because Megatron imports NVRx if it can."""
NEEDED = "megatron-core 0.19 or newer for megatron.training"
MICROBATCHES = 4

COMMON = """--bf16 --lr 0.0001 --lr-warmup-iters 2 --hidden-dropout 0.1 --attention-dropout 0.1
--micro-batch-size 2 --eval-iters 0 --eval-interval 1000 --log-interval 1 --num-workers 0
--no-one-logger --no-gradient-accumulation-fusion --no-masked-softmax-fusion"""
TINY = """--num-layers 2 --hidden-size 32 --num-attention-heads 4 --seq-length 16
--max-position-embeddings 16 --vocab-size 127"""
WITH_ENGINE = "--use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather"
WITHOUT_ENGINE = "--transformer-impl local --no-persist-layer-norm --no-rope-fusion"
"""With torch's Adam, stock Megatron cannot load a checkpoint of the distributed optimizer."""


@dataclass(frozen=True, slots=True)
class Launcher:
    """A launcher. `arguments` returns Python's arguments for a job directory. `flags` go to the
    script.
    """

    name: str
    arguments: Callable[[Path], Sequence[str]]
    flags: str = ""
    environment: Mapping[str, str] = field(default_factory=dict)
    packages: Path | None = None
    spares: int = 0


def everstep(
    program: Sequence[str] = common.EVERSTEP, *, settings: Sequence[str] = (), spares: int = 0
) -> Launcher:
    """Return the everstep launcher, without the minute of burn-in after a kill."""
    settings = "health.burn_in='off'", f"cluster.spare_devices={spares}", *settings
    line = *program, "megatron", "--loop=megatron", *(f"--set={it}" for it in settings)
    return Launcher("everstep", lambda folder: (*line, f"--run-dir={folder}/run"), spares=spares)


_RESTARTING = "--standalone", "--max-restarts=1", "--monitor-interval=0.05"
EVERSTEP = everstep()
TORCHRUN = Launcher(
    "torchrun", lambda _: ("-m", "torch.distributed.run", *_RESTARTING), environment=UNSHARED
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


def has_megatron_training() -> bool:
    """Return whether this Python can run the script."""
    return find_spec("megatron.training") is not None


def has_engine() -> bool:
    """Return whether this Python has Transformer Engine."""
    return find_spec("transformer_engine") is not None


def has_real_gpus() -> bool:
    """Return whether jobs run on real GPUs."""
    return not is_emulated() and preflight.count_accelerators() != 0


def kill_between_checkpoints(folder: Path, interval: int) -> str:
    """Return the flags of a job that is killed half an interval after its first checkpoint."""
    kill_in, saved = interval + interval // 2 + 1, folder / "checkpoints"
    return f"--save {saved} --load {saved} --save-interval {interval} --kill-in {kill_in}"


def script_line(ranks: int, records: Path, *flags: str, spares: int = 0) -> list[str]:
    """Return the arguments with which torchrun, or a command in its place, runs the script."""
    layers = WITH_ENGINE if has_engine() else WITHOUT_ENGINE
    batch = f"--global-batch-size {2 * MICROBATCHES * ranks}"
    words = " ".join([COMMON, layers, batch, *flags]).split()
    return [f"--nproc-per-node={ranks + spares}", str(SCRIPT), *words, f"--records={records}"]


def run(
    launcher: Launcher,
    folder: Path,
    ranks: int,
    *flags: str,
    limit_seconds: float,
) -> Records:
    """Run a job to its end, and keep its files except the checkpoints. Raises BenchmarkError."""
    folder.mkdir(parents=True)
    records, log = folder / "records.jsonl", folder / "log"
    line = [sys.executable, *launcher.arguments(folder)]
    words = script_line(ranks, records, launcher.flags, *flags, spares=launcher.spares)
    if preflight.count_accelerators() == 0:
        gpus = str(ranks + launcher.spares)
        line = [sys.executable, "-m", "tests.emulator", "--gpus", gpus, "--", *line]
    path = filter(None, (os.environ.get("PYTHONPATH"), launcher.packages))
    variables = {
        "CUDA_DEVICE_MAX_CONNECTIONS": "1",
        # Without the cache of bytecode, each restart would compile thousands of modules.
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONPATH": os.pathsep.join(map(str, path)),
        **launcher.environment,
    }

    def describe() -> str:
        return f"{launcher.name}: {line_count(records)} records"

    try:
        with (
            no_offspring(),
            command([*line, *words], log, variables) as job,
        ):
            wait_for(job, log, describe, limit_seconds)
    finally:
        shutil.rmtree(folder / "checkpoints", ignore_errors=True)
    return Records(read_lines(records))
