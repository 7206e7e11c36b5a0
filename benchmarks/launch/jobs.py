"""Starts Megatron-LM's pretrain_gpt.py under a launcher, and times it to its first iteration."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, chdir
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np

from benchmarks.launch.launchers import TORCHRUN, Launcher
from benchmarks.launch.timeline import INTERVAL_SECONDS, Sample, Seconds, seconds_until, take_sample
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.run_files.lines import read_journal
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.tools.data.token_file import write_index
from everstep.trainer.tools.selftest.commands import RunError, command, log_tail, wait_for
from everstep.trainer.tools.selftest.gpu_check.launchers import TINY
from everstep.trainer.tools.selftest.offspring import no_offspring

PHASES = "to the plan, with the imports and the burn-in", "the ranks' set-up"
FIRST_ITERATION = "the first iteration"
SCRIPT = "pretrain_gpt.py"
STEPS = 3
LIMIT_SECONDS = 900.0
FLAGS = f"""{TINY} --bf16 --micro-batch-size 1 --lr 1e-3 --train-iters 1000 --exit-interval {STEPS}
--save-interval 1000 --eval-iters 0 --eval-interval 1000 --tokenizer-type NullTokenizer
--split 8,1,1 --num-workers 0 --no-gradient-accumulation-fusion"""

_WARM_UP = """
import pretrain_gpt
from megatron.core.datasets.utils import compile_helpers
compile_helpers()
"""
_ALLOW_PATHS = """
import pathlib as _pathlib
from megatron.core import safe_globals as _safe
if hasattr(_safe, "SafeDCPUnpickler"):
    _safe.SafeDCPUnpickler._SAFE_CLASSES |= {(_pathlib.PosixPath.__module__, "PosixPath")}
"""
"""Without this, stock Megatron 0.21 cannot load its checkpoints on Python 3.13."""
_NOTE_STEP = """
    import os as _os, time as _time
    from megatron.training import global_vars as _vars
    _state = getattr(_vars, "get_train_state", _vars.get_args)()
    with open(_os.environ["STEP_NOTES"], "a") as _notes:
        print(_time.time(), _state.consumed_train_samples, file=_notes)
"""


@dataclass(frozen=True, slots=True)
class Start:
    """The time of a start, and of its serial parts. Only everstep has those in PHASES."""

    seconds: Seconds
    phases: Mapping[str, Seconds]
    bytes_read: int | None = None


def prepare(inputs: Path, checkout: Path) -> None:
    """Write the script and its data set, and compile what only the very first start would."""
    # A wrapper around the script would change the imports that everstep repeats.
    source = (checkout / SCRIPT).read_text()
    signature = re.search(r"^def forward_step\(.*?:$", source, re.MULTILINE | re.DOTALL)
    if signature is None:
        raise RunError(f"{checkout / SCRIPT} has no function forward_step. Use another version.")
    inputs.mkdir()
    probe = _ALLOW_PATHS + signature[0] + _NOTE_STEP
    (inputs / SCRIPT).write_text(source.replace(signature[0], probe))

    lengths = np.full(200, 24, np.int32)
    tokens = np.random.default_rng(0).integers(127, size=int(lengths.sum()), dtype=np.uint16)
    tokens.tofile(inputs / "corpus.bin")
    with (inputs / "corpus.idx").open("wb") as index:
        write_index(index, tokens.dtype, [lengths])

    log = inputs / "imports.log"
    with chdir(inputs), command([sys.executable, "-c", _WARM_UP], log) as process:
        wait_for(process, log, lambda: "Filling the caches", LIMIT_SECONDS)


@dataclass(frozen=True, slots=True)
class Job:
    """A job with one replica on each GPU, which all launchers run in `folder`.

    torchrun never saves, because that would take as long as a start. It resumes from the checkpoint
    of this checkout's everstep.
    """

    inputs: Path
    folder: Path
    nodes: int = 1
    gpus_per_node: int = 1
    flags: str = ""

    @property
    def ranks(self) -> int:
        """The size of the world."""
        return self.nodes * self.gpus_per_node

    def checkpoints(self, launcher: Launcher) -> Path:
        """Return the folder from which this launcher resumes."""
        return self.folder / f"saved-{launcher.resumes_from.key}"

    def start(
        self,
        launcher: Launcher,
        *,
        resumes: bool,
        saves: bool,
        ends_iteration: bool = False,
        variables: Mapping[str, str] | None = None,
    ) -> Start:
        """Time the job until its first iteration begins, or ends. Unless it `saves`, kill it then.

        Raises RunError unless it is healthy, and resumes if it should.
        """
        output = self.folder / f"{launcher.key}-{'resume' if resumes else 'first'}"
        output.mkdir(parents=True)
        notes = output / "steps.txt"
        notes.touch()
        environment = {**(variables or {}), "STEP_NOTES": str(notes)}
        environment["PYTHONPATH"] = launcher.path_before((os.environ | environment)["PYTHONPATH"])
        lines = self._command_lines(launcher, resumes=resumes)
        # Each rank has one microbatch, and none begins the next before all have begun this one.
        wanted = self.ranks * (2 if ends_iteration else 1)
        with chdir(self.folder), ExitStack() as running, no_offspring():
            samples = [take_sample()]
            processes = {}
            for node, line in enumerate(lines):
                log = output / f"node{node}.log"
                processes[log] = running.enter_context(command(line, log, environment))
            while len(steps := notes.read_text().splitlines()) < wanted:
                _check_running(processes, samples[-1].at - samples[0].at)
                time.sleep(INTERVAL_SECONDS)
                samples.append(take_sample())
            if saves:
                for log, process in processes.items():
                    wait_for(process, log, lambda: "Saving", LIMIT_SECONDS, ExitCode.SAVED)

        first_step, consumed = map(float, steps[self.ranks - 1].split())
        end, consumed_at_end = map(float, steps[wanted - 1].split())
        if bool(consumed) != resumes or (consumed_at_end > consumed) != ends_iteration:
            raise RunError(f"{output.name} has begun after {consumed:g} samples:\n{log_tail(log)}")
        periods = {}
        if launcher != TORCHRUN:
            moments = *self._moments(launcher, samples), first_step
            periods = dict(zip(PHASES, pairwise(moments), strict=True))
        if ends_iteration:
            periods[FIRST_ITERATION] = first_step, end
        phases = {name: self._seconds(*period, samples) for name, period in periods.items()}
        return Start(self._seconds(samples[0].at, end, samples), phases)

    def _command_lines(self, launcher: Launcher, *, resumes: bool) -> list[list[str]]:
        program = "torch.distributed.run"
        if launcher != TORCHRUN:
            program = f"everstep megatron --run-dir run-{launcher.key}"
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        options = f"""-m {program} --nproc-per-node {self.gpus_per_node} --nnodes {self.nodes}
        --master-addr 127.0.0.1 --master-port {port}"""
        source = launcher.resumes_from if resumes else launcher
        flags = f"""{FLAGS} {self.flags} --global-batch-size {self.ranks}
        --data-cache-path indexes-{source.key} --save saved-{launcher.key}
        --load saved-{source.key}"""
        script = str(self.inputs / SCRIPT), "--data-path", str(self.inputs / "corpus")
        return [
            [sys.executable, *options.split(), "--node-rank", str(node), *script, *flags.split()]
            for node in range(self.nodes)
        ]

    def _moments(self, launcher: Launcher, samples: Sequence[Sample]) -> list[float]:
        """Return when each of the PHASES began."""
        began = samples[0].at
        journal = read_journal(self.folder / f"run-{launcher.key}")
        plans = [it.at for it in journal if isinstance(it, PlanEntry) and began < it.at]
        if len(plans) != 1:
            raise RunError(f"everstep has made {len(plans)} plans, but a healthy start has one.")
        return [began, plans[0]]

    def _seconds(self, begin: float, end: float, samples: Sequence[Sample]) -> Seconds:
        before, after = seconds_until(begin, samples), seconds_until(end, samples)
        cpu = (after.cpu - before.cpu) / self.nodes
        return Seconds(after.with_cores - before.with_cores, after.wall - before.wall, cpu)


def _check_running(processes: dict[Path, subprocess.Popen[bytes]], seconds: float) -> None:
    for log, process in processes.items():
        if process.poll() is not None or seconds > LIMIT_SECONDS:
            raise RunError(f"{log.parent.name} has no step after {seconds:.0f} s:\n{log_tail(log)}")
