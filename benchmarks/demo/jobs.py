"""Runs examples/megatron_script under torchrun and under everstep, and narrates both jobs."""

from __future__ import annotations

import fcntl
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from pathlib import Path

from benchmarks.demo.comparison import printed_losses
from benchmarks.demo.machine import GPUS
from benchmarks.lib.common import (
    ROOT,
    BenchmarkError,
    EverstepRun,
    command,
    log_tail,
    read_lines,
    scratch_folder,
)
from benchmarks.lib.peers.offspring import no_offspring
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, QuiesceEntry, RanksKeptEntry
from everstep.elastic.run_files.lines import read_journal, read_summary

EXAMPLE = Path("examples/megatron_script")
MODULES = {"torchrun": "torch.distributed.run", "everstep": "everstep"}
SETTINGS = (
    # For so small a model, everstep would find it faster to drop the replica.
    "megatron.damaged_replicas=guest",
    # A GPU that returns would be tested for a minute.
    "health.burn_in=off",
)
ENVIRONMENT = {
    "CUDA_DEVICE_MAX_CONNECTIONS": "1",
    # Compiling Megatron's fused functions would take longer than the training.
    "TORCHDYNAMO_DISABLE": "1",
    # Without the cache of bytecode, each rank would compile thousands of modules.
    "PYTHONDONTWRITEBYTECODE": "",
}
HEAL_AFTER = 20
"""The iteration after which the lost GPU returns. faults.yaml schedules the failures."""
PRINT_EVERY = 5
LIMIT_SECONDS = 900.0


def say(text: str) -> None:
    """Print a line at once, even into a pipe."""
    print(text, flush=True)


def run_both(
    directory: Path, *, is_emulated: bool, limit_seconds: float = LIMIT_SECONDS
) -> tuple[dict[int, float], EverstepRun]:
    """Return torchrun's losses and everstep's run, whose files replace those in `directory`.

    Raises BenchmarkError if a job fails, or takes longer than `limit_seconds`.
    """
    environment = ENVIRONMENT | {"DEMO_DIR": str(directory.resolve())}
    if is_emulated:
        environment |= _emulated_gpus()
    script = f"{EXAMPLE}/pretrain.py $ARGS"
    run_dir = directory / "run"
    torchrun = f"torchrun --standalone --nproc-per-node {GPUS} {script}"
    everstep = (
        f"everstep megatron --nproc-per-node {GPUS} --run-dir {shlex.quote(str(run_dir))}\n"
        f"{' '.join(f'--set {setting}' for setting in SETTINGS)}\n"
        f"--faults {EXAMPLE}/faults.yaml\n{script}"
    )
    say("It trains a tiny Llama on Python's source code, with two replicas at TP2.")
    say(f"$ARGS are Megatron's flags in {EXAMPLE}/args.txt.")

    with _emptied(directory), scratch_folder() as scratch, no_offspring():
        # A process that is killed cannot remove its own temporary files.
        environment["TMPDIR"] = str(scratch)
        start = partial(_started, environment=environment, limit_seconds=limit_seconds)

        say("\n1. Under torchrun, nothing fails.")
        with start(torchrun, directory / "torchrun.log") as stock:
            stock.follow()

        say("\n2. Under everstep, a rank is killed, a GPU is lost, and the GPU returns.")
        # The script waits while this file exists, so it cannot end before the GPU is back.
        pause = directory / f"pause-after-{HEAL_AFTER}"
        pause.touch()
        with start(everstep, directory / "everstep.log", run_dir) as job:
            job.follow(until=lambda: HEAL_AFTER in job.losses)
            heal = f"everstep inject {shlex.quote(str(run_dir))} heal"
            with start(heal, directory / "heal.log") as healing:
                healing.follow()
            job.follow(until=lambda: any(map(_announces_growth, read_journal(run_dir))))
            pause.unlink()
            job.follow()

    journal, steps = read_lines(run_dir / "journal.jsonl"), read_lines(run_dir / "steps.jsonl")
    return stock.losses, EverstepRun(read_summary(run_dir), journal, steps)


@dataclass
class _Command:
    """A running command. If it is a job of everstep, its journal is in `run_dir`."""

    process: subprocess.Popen[bytes]
    log: Path
    run_dir: Path | None
    deadline: float
    losses: dict[int, float] = field(default_factory=dict)
    entries_read: int = 0

    def follow(self, until: Callable[[], bool] = lambda: False) -> None:
        """Print the command's progress until it ends, or the condition holds."""
        while True:
            code = self.process.poll()
            self._print_news()
            if code:
                raise self._failure(f"exited with code {code}")
            if code == 0 or until():
                return
            if time.monotonic() > self.deadline:
                raise self._failure("did not finish in time")
            time.sleep(0.1)

    def _print_news(self) -> None:
        for iteration, loss in printed_losses(self.log.read_text(errors="replace")).items():
            if iteration not in self.losses and (iteration == 1 or iteration % PRINT_EVERY == 0):
                say(f"   iteration {iteration:2}  loss {loss:.7f}")
            self.losses[iteration] = loss
        journal = list(read_journal(self.run_dir)) if self.run_dir else []
        for entry in journal[self.entries_read :]:
            if sentence := _narration(entry):
                say(f"   {sentence}")
        self.entries_read = len(journal)

    def _failure(self, what: str) -> BenchmarkError:
        return BenchmarkError(f"The command {what}. {self.log} ends with:\n{log_tail(self.log)}")


@contextmanager
def _started(
    line: str,
    log: Path,
    run_dir: Path | None = None,
    *,
    environment: dict[str, str],
    limit_seconds: float,
) -> Iterator[_Command]:
    """Print a command line, and run it with this Python during the block."""
    say("   $ " + line.replace("\n", " \\\n       "))
    flags = shlex.split((ROOT / EXAMPLE / "args.txt").read_text(), comments=True)
    program, *words = shlex.split(line.replace("$ARGS", shlex.join(flags)))
    with command([sys.executable, "-m", MODULES[program], *words], log, environment) as process:
        try:
            yield _Command(process, log, run_dir, time.monotonic() + limit_seconds)
        finally:
            # On SIGTERM, everstep would wait for the end of a step, in which the script may pause.
            process.kill()


def _narration(entry: JournalEntry) -> str | None:
    match entry:
        case FailureEntry(severity="fatal"):
            return f"GPU {entry.device} is lost, and there is no spare."
        case FailureEntry():
            return f"The rank on GPU {entry.device} fails: {entry.evidence}."
        case PlanEntry() if entry.generation > 1:
            degrees = " + ".join(f"TP{stages[0]}" for stages in entry.degrees)
            return f"Training continues with iteration {entry.resume_step + 1} at {degrees}."
        case RanksKeptEntry():
            return f"{entry.kept_ranks} of {entry.ranks} ranks have kept their processes."
    return None


def _announces_growth(entry: JournalEntry) -> bool:
    return isinstance(entry, QuiesceEntry) and not entry.urgent


def _emulated_gpus() -> dict[str, str]:
    """Return the environment variables of the emulator, which is compiled on its first use."""
    try:
        variables = import_module("tests.emulator.environment").variables(GPUS)
    except RuntimeError as error:
        raise BenchmarkError(f"{error}\n`everstep demo` runs without the emulator.") from None
    # The user's value would hide emulated GPUs too.
    return {**variables, "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(GPUS)))}


@contextmanager
def _emptied(directory: Path) -> Iterator[None]:
    """Remove the files of an earlier demo, and keep other demos out during the block."""
    directory.mkdir(parents=True, exist_ok=True)
    with directory.with_suffix(".lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BenchmarkError(f"Another demo is using {directory}. Wait for its end.") from None
        shutil.rmtree(directory)
        directory.mkdir()
        yield
