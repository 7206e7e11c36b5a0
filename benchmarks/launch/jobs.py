"""Starts Megatron-LM's pretrain_gpt.py under either launcher, and times it to its first step."""

from __future__ import annotations

import compileall
import re
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, chdir
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np

from benchmarks.launch.timeline import INTERVAL_SECONDS, Sample, Seconds, seconds_until, take_sample
from benchmarks.lib.common import ROOT
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.run_files.lines import read_journal
from everstep.trainer.data.token_file import write_index
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.selftest.commands import RunError, command, log_tail, wait_for
from everstep.trainer.selftest.gpu_check.launchers import TINY
from everstep.trainer.selftest.offspring import no_offspring

EVERSTEP, TORCHRUN = "everstep", "torchrun"
PHASES = (
    "before the read",
    "the read, and all beside it",
    "to the plan, with the burn-in",
    "the ranks' set-up",
)
SCRIPT = "pretrain_gpt.py"
READING = "everstep.trainer.inspection.model"
"""What the command line of the process that reads the script contains."""
STEPS = 3
LIMIT_SECONDS = 600.0
FLAGS = f"""{TINY} --bf16 --micro-batch-size 1 --lr 1e-3 --train-iters 1000 --exit-interval {STEPS}
--save-interval 1000 --eval-iters 0 --eval-interval 1000 --tokenizer-type NullTokenizer
--split 8,1,1 --num-workers 0 --no-gradient-accumulation-fusion"""

_WARM_UP = """
import pretrain_gpt
from megatron.core.datasets.utils import compile_helpers
compile_helpers()
"""
_NOTE_STEP = """
    import os, time
    with open(os.environ["STEP_NOTES"], "a") as notes:
        print(time.time(), get_args().consumed_train_samples, file=notes)
"""


@dataclass(frozen=True, slots=True)
class Start:
    """The time until all ranks have begun a step. Only everstep has `phases`, as in PHASES."""

    seconds: Seconds
    phases: Sequence[float] = ()


def prepare(inputs: Path, checkout: Path) -> None:
    """Write the script and its data set, and compile what only the very first start would."""
    # A wrapper around the script would change the imports that everstep repeats.
    source = (checkout / SCRIPT).read_text()
    signature = re.search(r"^def forward_step\(.*?:$", source, re.MULTILINE | re.DOTALL)
    if signature is None:
        raise RunError(f"{checkout / SCRIPT} has no function forward_step. Use another version.")
    inputs.mkdir()
    (inputs / SCRIPT).write_text(source.replace(signature[0], signature[0] + _NOTE_STEP))

    lengths = np.full(200, 24, np.int32)
    tokens = np.random.default_rng(0).integers(127, size=int(lengths.sum()), dtype=np.uint16)
    tokens.tofile(inputs / "corpus.bin")
    with (inputs / "corpus.idx").open("wb") as index:
        write_index(index, tokens.dtype, [lengths])

    for package in "elastic", "health", "ntp", "trainer":
        compileall.compile_dir(ROOT / "src/everstep" / package, quiet=1)
    log = inputs / "imports.log"
    with chdir(inputs), command([sys.executable, "-c", _WARM_UP], log) as process:
        wait_for(process, log, lambda: "Filling the caches", LIMIT_SECONDS)


@dataclass(frozen=True, slots=True)
class Job:
    """A job with one GPU on each node, which both launchers run in `folder`.

    everstep trains, saves and exits. torchrun is killed in its first step, and later resumes from
    everstep's checkpoint, because its own save would take as long as a start.
    """

    inputs: Path
    folder: Path
    nodes: int

    def start(self, launcher: str, *, resumes: bool) -> Start:
        """Run the job once. Raises RunError unless it is healthy, and resumes if it should."""
        output = self.folder / f"{launcher}-{'resume' if resumes else 'first'}"
        output.mkdir(parents=True)
        notes = output / "steps.txt"
        notes.touch()
        lines = self._command_lines(launcher, resumes=resumes)
        with chdir(self.folder), ExitStack() as running, no_offspring():
            samples = [take_sample()]
            processes = {}
            for node, line in enumerate(lines):
                log = output / f"node{node}.log"
                started = command(line, log, {"STEP_NOTES": str(notes)})
                processes[log] = running.enter_context(started)
            while len(steps := notes.read_text().splitlines()) < self.nodes:
                _check_running(processes, samples[-1].at - samples[0].at)
                time.sleep(INTERVAL_SECONDS)
                samples.append(take_sample())
            if launcher == EVERSTEP:
                for log, process in processes.items():
                    wait_for(process, log, lambda: "Saving", LIMIT_SECONDS, ExitCode.SAVED)

        first_step, consumed = map(float, steps[self.nodes - 1].split())
        if bool(consumed) != resumes:
            raise RunError(f"{output.name} has begun after {consumed:g} samples:\n{log_tail(log)}")
        phases = self._phases(samples, first_step) if launcher == EVERSTEP else ()
        seconds = seconds_until(first_step, samples)
        return Start(seconds._replace(cpu=seconds.cpu / self.nodes), phases)

    def _command_lines(self, launcher: str, *, resumes: bool) -> list[list[str]]:
        program = "torch.distributed.run"
        if launcher == EVERSTEP:
            program = "everstep megatron --run-dir run"
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        options = f"""-m {program} --nproc-per-node 1 --nnodes {self.nodes}
        --master-addr 127.0.0.1 --master-port {port}"""
        flags = f"""{FLAGS} --global-batch-size {self.nodes} --data-cache-path indexes-{launcher}
        --save saved-{launcher} --load saved-{EVERSTEP if resumes else launcher}"""
        script = str(self.inputs / SCRIPT), "--data-path", str(self.inputs / "corpus")
        return [
            [sys.executable, *options.split(), "--node-rank", str(node), *script, *flags.split()]
            for node in range(self.nodes)
        ]

    def _phases(self, samples: Sequence[Sample], first_step: float) -> list[float]:
        began = samples[0].at
        journal = read_journal(self.folder / "run")
        plans = [it.at for it in journal if isinstance(it, PlanEntry) and it.at > began]
        if len(plans) != 1:
            raise RunError(f"everstep has made {len(plans)} plans, but a healthy start has one.")
        reading = [
            sample.at
            for sample in samples
            if any(READING in usage.command for usage in sample.processes.values())
        ]
        if not reading:
            raise RunError(f"No process has run {READING}, so the read cannot be timed.")
        margin = INTERVAL_SECONDS / 2
        moments = began, reading[0] - margin, reading[-1] + margin, plans[0], first_step
        times = [seconds_until(moment, samples).with_cores for moment in moments]
        return [end - begin for begin, end in pairwise(times)]


def _check_running(processes: dict[Path, subprocess.Popen[bytes]], seconds: float) -> None:
    for log, process in processes.items():
        if process.poll() is not None or seconds > LIMIT_SECONDS:
            raise RunError(f"{log.parent.name} has no step after {seconds:.0f} s:\n{log_tail(log)}")
