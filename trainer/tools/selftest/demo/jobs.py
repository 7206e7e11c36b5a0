"""Runs example/pretrain.py under torchrun and under everstep, and narrates the jobs."""

from __future__ import annotations

import fcntl
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, QuiesceEntry, RanksKeptEntry
from everstep.elastic.run_files.lines import read_journal, read_summary
from everstep.elastic.run_files.ownership import ForeignFile, clear_for_demo
from everstep.elastic.run_files.run_dir import CHECKPOINTS, RunDirTaken, held
from everstep.trainer.launch.starting.prepare import RunRefused
from everstep.trainer.tools.selftest.commands import (
    RunError,
    command,
    log_tail,
    read_lines,
    scratch_folder,
)
from everstep.trainer.tools.selftest.demo.comparison import (
    Comparison,
    EverstepRun,
    compare,
    printed_losses,
)
from everstep.trainer.tools.selftest.demo.machine import GPUS
from everstep.trainer.tools.selftest.offspring import no_offspring

EXAMPLE = Path(__file__).with_name("example")
OLDEST_MEGATRON = "0.21"

# The run directories with and without failures, and the directory of the script and its logs.
RUN = "demo"
REFERENCE = "demo-reference"
FILES = "megatron-demo"

MODULES = {"torchrun": "torch.distributed.run", "everstep": "everstep"}
SETTINGS = (
    # For so small a model, everstep would find it faster to drop the replica.
    "megatron.damaged_replicas=guest",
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
PAUSE = f"pause-after-{HEAL_AFTER}"
"""The script waits while this file exists, so it cannot end before the GPU is back."""
PRINT_EVERY = 5
LIMIT_SECONDS = 900.0


def say(text: str) -> None:
    """Print a line at once, even into a pipe."""
    print(text, flush=True)


def quoted(path: Path) -> str:
    """Return a path as a word of a command line."""
    return shlex.quote(str(path))


def run_and_compare(runs: Path, limit_seconds: float = LIMIT_SECONDS) -> Comparison:
    """Run the demo's jobs, whose files replace those of an earlier demo in `runs`.

    Raises RunRefused if that directory cannot be used, and RunError if a job fails or takes longer
    than `limit_seconds`.
    """
    files = runs / FILES
    run_dir = runs / RUN
    reference = runs / REFERENCE
    script = f"{quoted(files / 'pretrain.py')} $ARGS"
    with _prepared(runs), scratch_folder() as scratch, no_offspring():
        # A process that is killed cannot remove its own temporary files.
        environment = ENVIRONMENT | {"DEMO_DIR": str(files.resolve()), "TMPDIR": str(scratch)}
        start = partial(_started, environment=environment, limit_seconds=limit_seconds)
        say("Megatron trains a tiny Llama on Python's source code, with two replicas at TP2.")
        say(f"$ARGS are the flags in {files / 'args.txt'}.")

        say("\n1. Under torchrun, nothing fails.")
        torchrun = f"torchrun --standalone --nproc-per-node {GPUS} {script}"
        with start(torchrun, files / "torchrun.log") as stock:
            stock.follow()

        say("\n2. Under everstep, nothing fails.")
        with start(_everstep(reference, script), files / "reference.log", reference) as healthy:
            healthy.follow()

        say("\n3. Under everstep, a rank is killed, a GPU is lost, and the GPU returns.")
        (files / PAUSE).touch()
        failing = _everstep(run_dir, f"--faults {quoted(files / 'faults.yaml')}\n{script}")
        with start(failing, files / "everstep.log", run_dir) as job:
            job.follow(until=lambda: HEAL_AFTER in job.losses)
            with start(f"everstep inject {quoted(run_dir)} heal", files / "heal.log") as healing:
                healing.follow()
            job.follow(until=lambda: any(map(_announces_growth, read_journal(run_dir))))
            (files / PAUSE).unlink()
            job.follow()

    journal = read_lines(run_dir / "journal.jsonl")
    steps = read_lines(run_dir / "steps.jsonl")
    return compare(stock.losses, healthy.losses, EverstepRun(read_summary(run_dir), journal, steps))


def _everstep(run_dir: Path, script: str) -> str:
    """Return the command line of a job that saves only at its end."""
    return (
        f"everstep megatron --nproc-per-node {GPUS} --run-dir {quoted(run_dir)}\n"
        f"{' '.join(f'--set {setting}' for setting in SETTINGS)}\n{script}\n"
        f"--save {quoted(run_dir / CHECKPOINTS)} --save-interval 100"
    )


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

    def _failure(self, what: str) -> RunError:
        return RunError(f"The command {what}. {self.log} ends with:\n{log_tail(self.log)}")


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
    flags = shlex.split((EXAMPLE / "args.txt").read_text(), comments=True)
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


@contextmanager
def _prepared(runs: Path) -> Iterator[None]:
    """Replace the files of an earlier demo, and keep other demos out during the block."""
    files = runs / FILES
    with ExitStack() as stack:
        try:
            if not (files / "demo.lock").exists() and any(files.glob("*")):
                raise ForeignFile(f"The demo has not made {files}. Choose another --runs.")
            files.mkdir(parents=True, exist_ok=True)
            lock = stack.enter_context((files / "demo.lock").open("w"))
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with held(runs / RUN), held(runs / REFERENCE):
                clear_for_demo(runs / RUN)
                clear_for_demo(runs / REFERENCE)
            (files / PAUSE).unlink(missing_ok=True)
            for name in "pretrain.py", "args.txt", "faults.yaml":
                if (files / name).is_symlink():
                    raise ForeignFile(f"{files / name} is your link. Choose another --runs.")
                shutil.copyfile(EXAMPLE / name, files / name)
        except (BlockingIOError, RunDirTaken):
            raise RunRefused(
                f"Another demo is using {runs}. Wait for its end, or choose another --runs."
            ) from None
        except ForeignFile as error:
            raise RunRefused(str(error)) from None
        except OSError as error:
            raise RunRefused(
                f"The demo cannot write to {runs}: {error.strerror}. Choose another --runs."
            ) from None
        yield
