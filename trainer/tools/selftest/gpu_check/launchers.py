"""Runs checked_script/pretrain.py on the GPUs of this host, with everstep or another launcher."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from subprocess import Popen

from everstep.trainer.tools.selftest import commands
from everstep.trainer.tools.selftest.commands import command, line_count, read_lines, wait_for
from everstep.trainer.tools.selftest.gpu_check.records import Records
from everstep.trainer.tools.selftest.gpu_check.session import Session
from everstep.trainer.tools.selftest.offspring import no_offspring
from everstep.trainer.tools.selftest.requirements import missing_packages

SCRIPT = Path(__file__).with_name("checked_script") / "pretrain.py"
OLDEST_MEGATRON = "0.19"
NEEDED = f"megatron-core {OLDEST_MEGATRON} or newer, and triton"
MICROBATCHES = 4
# The files in a job's directory.
RECORDS = "records.jsonl"
LOG = "log"

COMMON = """--bf16 --lr 0.0001 --lr-warmup-iters 2 --hidden-dropout 0.1 --attention-dropout 0.1
--micro-batch-size 2 --eval-iters 0 --eval-interval 1000 --log-interval 1 --num-workers 0
--no-one-logger --no-gradient-accumulation-fusion --no-masked-softmax-fusion"""
TINY = """--num-layers 2 --hidden-size 32 --num-attention-heads 4 --seq-length 16
--max-position-embeddings 16 --vocab-size 127"""
SMALL = """--num-layers 2 --hidden-size 256 --num-attention-heads 4 --seq-length 128
--max-position-embeddings 128 --vocab-size 1023"""
"""It has few collectives, each of which is slow on a shared GPU."""
LARGE = """--num-layers 8 --hidden-size 1024 --num-attention-heads 16 --seq-length 1024
--max-position-embeddings 1024 --vocab-size 8191"""
"""Flags of a model with 110 million parameters."""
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


def everstep(*, settings: Sequence[str] = (), spares: int = 0) -> Launcher:
    """Return the everstep launcher, with its defaults apart from `settings`."""
    settings = f"cluster.spare_devices={spares}", *settings
    line = *commands.EVERSTEP, "megatron", *(f"--set={it}" for it in settings)
    return Launcher("everstep", lambda folder: (*line, f"--run-dir={folder}/run"), spares=spares)


NO_BURN_IN = "health.burn_in='off'"
"""The setting that saves a check the minute of burn-in after each kill."""
EVERSTEP = everstep(settings=[NO_BURN_IN])


def has_megatron_training() -> bool:
    """Return whether this Python can run the script."""
    return not missing_packages(OLDEST_MEGATRON)


def has_engine() -> bool:
    """Return whether this Python has Transformer Engine."""
    return find_spec("transformer_engine") is not None


def model_for(session: Session) -> str:
    """Return the flags of the largest model that suits a check's GPUs."""
    return TINY if session.machine.is_emulated else SMALL if session.shares_gpus else LARGE


def script_line(ranks: int, records: Path, *flags: str, spares: int = 0) -> list[str]:
    """Return the arguments with which torchrun, or a command in its place, runs the script."""
    layers = WITH_ENGINE if has_engine() else WITHOUT_ENGINE
    batch = f"--global-batch-size {2 * MICROBATCHES * ranks}"
    words = shlex.split(" ".join([COMMON, layers, batch, *flags]))
    return [f"--nproc-per-node={ranks + spares}", str(SCRIPT), *words, f"--records={records}"]


def run(
    launcher: Launcher,
    folder: Path,
    ranks: int,
    *flags: str,
    limit_seconds: float,
    expected_code: int = 0,
) -> Records:
    """Run a job to its end, and keep its files except the checkpoints. Raises RunError."""
    records = folder / RECORDS

    def describe() -> str:
        return f"{launcher.name}: {line_count(records)} records"

    with running(launcher, folder, ranks, *flags) as job:
        wait_for(job, folder / LOG, describe, limit_seconds, expected_code=expected_code)
    return Records(read_lines(records))


@contextmanager
def running(launcher: Launcher, folder: Path, ranks: int, *flags: str) -> Iterator[Popen[bytes]]:
    """Run a job during the block, and keep its files except the checkpoints."""
    folder.mkdir(parents=True)
    line = [sys.executable, *launcher.arguments(folder)]
    words = script_line(ranks, folder / RECORDS, launcher.flags, *flags, spares=launcher.spares)
    try:
        with no_offspring(), command([*line, *words], folder / LOG, variables_of(launcher)) as job:
            yield job
    finally:
        shutil.rmtree(folder / "checkpoints", ignore_errors=True)


def variables_of(launcher: Launcher) -> dict[str, str]:
    """Return what a launcher's job has in addition to this process's environment."""
    path = filter(None, (os.environ.get("PYTHONPATH"), launcher.packages))
    return {
        "CUDA_DEVICE_MAX_CONNECTIONS": "1",
        # Without the cache of bytecode, each restart would compile thousands of modules.
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONPATH": os.pathsep.join(map(str, path)),
        **launcher.environment,
    }
