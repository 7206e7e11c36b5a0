"""Measure what everstep costs a healthy job on one GPU, and what a kill costs, beside its peers.

    python -m benchmarks.one_gpu --megatron-lm CHECKOUT [--model llama-1b] [--iterations 40]

Each launcher runs the checkout's unchanged pretrain_gpt.py on mock data, on the shape of a public
model in bfloat16. Nothing else may use the GPU. The first third of the iterations is not timed, as
kernels compile and snapshot buffers are pinned there. The job then saves a checkpoint, and its rank
gets SIGKILL in the fourth iteration after that. A first, short job fills the caches of kernels.

The *pause* lasts from the kill until an iteration has finished, whichever that is. The *cost* also
has the iterations that are repeated, of which the peers have only three here. Times are those that
Megatron prints. Checkpoints go to --folder or to TMPDIR, so choose the storage that you mean.

On an offline machine, run `make gpu-check` first, and put src, build/bundle/packages and
build/bundle/engine on PYTHONPATH. `--model tiny` tries the benchmark on emulated or stub GPUs.
"""

from __future__ import annotations

import argparse
import re
import shlex
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from subprocess import Popen
from typing import NamedTuple

import psutil
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.launching import FT_LAUNCHER, NVRX, TORCHRUN, has_real_gpus
from everstep.trainer.launch import gpu_count
from everstep.trainer.tools.selftest.commands import (
    RunError,
    command,
    log_tail,
    progress,
    scratch_folder,
)
from everstep.trainer.tools.selftest.gpu_check import launchers
from everstep.trainer.tools.selftest.gpu_check.launchers import Launcher
from everstep.trainer.tools.selftest.offspring import no_offspring

FLAGS = """--bf16 --swiglu --normalization RMSNorm --position-embedding-type rope
--disable-bias-linear --hidden-dropout 0 --attention-dropout 0 --use-distributed-optimizer
--overlap-grad-reduce --overlap-param-gather --cross-entropy-loss-fusion
--no-gradient-accumulation-fusion --no-masked-softmax-fusion --lr 1e-4 --train-iters 2000
--mock-data --tokenizer-type NullTokenizer
--no-create-attention-mask-in-dataloader --log-interval 1 --eval-iters 0 --eval-interval 10000
--no-one-logger --seq-length 4096 --max-position-embeddings 4096 --micro-batch-size 4"""
MODELS = {
    "qwen3-0.6b": """--num-layers 28 --hidden-size 1024 --ffn-hidden-size 3072 --kv-channels 128
        --num-attention-heads 16 --group-query-attention --num-query-groups 8 --qk-layernorm
        --vocab-size 151935 --global-batch-size 16""",
    "llama-1b": """--num-layers 16 --hidden-size 2048 --ffn-hidden-size 8192 --vocab-size 128255
        --num-attention-heads 32 --group-query-attention --num-query-groups 8
        --global-batch-size 32""",
    "tiny": f"{launchers.TINY} --global-batch-size 8 --num-workers 0",
}
LAUNCHERS = {
    "torchrun": TORCHRUN,
    "everstep": launchers.everstep(),
    "everstep, snapshot of every iteration": launchers.everstep(
        settings=["megatron.max_snapshot_overhead=null"]
    ),
    "NVRx": FT_LAUNCHER,
}
ITERATIONS_AFTER_SAVE = 3
LIMIT_SECONDS = 600.0
_ITERATION = re.compile(r"\[([\d-]+ [\d:.]+)\] iteration +(\d+)/ *\d+ \|")


class Timing(NamedTuple):
    """The seconds of one launcher's job."""

    start: float
    iteration: float
    pause: float
    cost: float


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Compare launchers on one GPU.")
    parser.add_argument("--megatron-lm", type=Path, required=True, help="A checkout of 0.21.")
    parser.add_argument("--model", choices=MODELS, default="qwen3-0.6b")
    parser.add_argument("--iterations", type=int, default=40, help="Before the save (default: 40).")
    parser.add_argument("--folder", type=Path, help="New directory in which to keep the logs.")
    options = parser.parse_args()
    if not (script := options.megatron_lm.absolute() / "pretrain_gpt.py").exists():
        parser.error(f"--megatron-lm must name a checkout of Megatron-LM, but {script} is missing.")
    if options.iterations < 6:
        parser.error("--iterations must be at least 6.")
    if options.folder and options.folder.exists():
        parser.error(f"--folder {options.folder} exists. Name a new one.")
    if gpu_count.count_accelerators() == 0:
        parser.error("This machine has no GPU. Use --model tiny under `everstep emulate`.")
    words = [str(script), *shlex.split(f"{FLAGS} {MODELS[options.model]}")]
    found = {}
    with scratch_folder() as scratch:
        root = (options.folder or scratch).absolute()
        progress("Filling the caches of kernels.")
        for iteration, _, _ in _iterations(TORCHRUN, root / "caches", words):
            if iteration == 2:
                break
        for number, (name, launcher) in enumerate(LAUNCHERS.items()):
            if launcher is FT_LAUNCHER and not (
                NVRX.exists() or find_spec("nvidia_resiliency_ext")
            ):
                progress("NVRx is skipped, since nvidia-resiliency-ext is not installed.")
                continue
            found[name] = _measure(launcher, root / str(number), words, options.iterations)
            progress(f"{name}: {found[name]}")
    _print(found, options.model)


def _measure(launcher: Launcher, folder: Path, words: list[str], iterations: int) -> Timing:
    saved = folder / "checkpoints"
    saves = [f"--save={saved}", f"--load={saved}", f"--save-interval={iterations}"]
    last = iterations + ITERATIONS_AFTER_SAVE
    ends: dict[int, float] = {}
    again: dict[int, float] = {}
    killed_at = step = 0.0
    busy: dict[psutil.Process, float] = {}
    began = _now()
    for iteration, at, job in _iterations(launcher, folder, [*words, *saves]):
        if killed_at and at > killed_at:
            again.setdefault(iteration, at)
            if iteration > max(ends):
                break
            continue
        ends[iteration] = at
        if iteration == iterations // 3:
            busy = _cpu_seconds(job)
        elif iteration == iterations - 1:
            step = (at - ends[iterations // 3]) / (iteration - iterations // 3)
            # While the job trains, no process is as busy as its rank.
            since = {
                it: seconds - busy.get(it, seconds) for it, seconds in _cpu_seconds(job).items()
            }
            rank = max(since, key=since.__getitem__)
        elif iteration == last:
            time.sleep(max(0.0, at + step / 3 - _now()))
            rank.kill()
            killed_at = _now()
    shutil.rmtree(saved, ignore_errors=True)
    cost = again[max(again)] - ends[max(ends)] - step * (max(again) - max(ends))
    return Timing(ends[1] - began, step, min(again.values()) - killed_at, cost)


def _iterations(
    launcher: Launcher, folder: Path, words: list[str]
) -> Iterator[tuple[int, float, Popen[bytes]]]:
    """Start a job, and yield each iteration's number and end. Leaving the loop kills it."""
    folder.mkdir(parents=True)
    line = [sys.executable, *launcher.arguments(folder), "--nproc-per-node=1", *words]
    log = folder / launchers.LOG
    deadline = time.monotonic() + LIMIT_SECONDS
    seen = 0
    started = command([*line, *shlex.split(launcher.flags)], log, launchers.variables_of(launcher))
    with no_offspring(), started as job:
        try:
            while job.poll() is None and time.monotonic() < deadline:
                for stamp, number in _ITERATION.findall(log.read_text(errors="replace"))[seen:]:
                    seen += 1
                    yield int(number), datetime.fromisoformat(stamp).timestamp(), job
                time.sleep(0.02)
        finally:
            # On SIGTERM, everstep would save first.
            job.kill()
    raise RunError(f"The job under {launcher.name} has ended or is stuck:\n{log_tail(log)}")


def _now() -> float:
    return time.time()  # noqa: TID251 (Megatron prints the wall clock.)


def _cpu_seconds(job: Popen[bytes]) -> dict[psutil.Process, float]:
    found = {}
    for process in psutil.Process(job.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            found[process] = sum(process.cpu_times()[:2])
    return found


def _print(found: dict[str, Timing], model: str) -> None:
    import torch

    gpu = torch.cuda.get_device_name() if has_real_gpus() else "NO REAL GPU"
    peers = [it for name, it in found.items() if not name.startswith("everstep")]
    columns = "start, s", "iteration, ms", "of torchrun's", "pause, s", "of the best peer's"
    table = Table("", *columns, "cost, s", title=f"{model} on {gpu}")
    for name, it in found.items():
        table.add_row(
            name,
            f"{it.start:.1f}",
            f"{1000 * it.iteration:.1f}",
            f"{it.iteration / found['torchrun'].iteration:.4f}",
            f"{it.pause:.1f}",
            f"{it.pause / min(peer.pause for peer in peers):.2f}",
            f"{it.cost:.1f}",
        )
    Console(width=120).print(table)


if __name__ == "__main__":
    run_main(main)
