"""The training loop that all peers share: the same model and step, in torch's default group.

A restarted job loads the newest checkpoint, which the first replica saves every `CHECKPOINT_STEPS`
steps. Each node runs one tensor-parallel replica. After a node is lost, the world may be smaller,
and the remaining replicas split the batch.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.lib.bare_model import BareModel, new_groups
from benchmarks.lib.peers.reports import Reporter
from everstep.elastic.linux.system_calls import end_with
from everstep.ntp.layout.geometry import SlotRef
from everstep.trainer.config.run import RunConfig

CHECKPOINT_STEPS = 10
RAISE_SIGNAL = signal.SIGUSR1


class AskedToRaise(RuntimeError):
    """The exception that a rank raises at the benchmark's request."""


@dataclass(frozen=True, slots=True)
class Job:
    """A rank's arguments: ``CONFIG_JSON CHECKPOINTS FIFO SETTINGS TIMEOUT_SECONDS``."""

    config: RunConfig
    checkpoints: Path
    fifo: Path
    settings: str
    timeout: timedelta


class RaiseOnRequest:
    """A signal handler that makes this process raise in its next step after `RAISE_SIGNAL`."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._asked = False
        signal.signal(RAISE_SIGNAL, self._ask)

    def raise_if_asked(self, attempt: int, step: int) -> None:
        """Report and raise AskedToRaise if the signal has arrived.

        The handler itself does not raise, because peers swallow exceptions within their calls.
        """
        if self._asked:
            self._asked = False
            self._reporter.report(attempt, step, raised=True)
            raise AskedToRaise(f"The benchmark requested an exception in step {step}.")

    def _ask(self, number: int, frame: object) -> None:
        self._asked = True


def begin() -> Job:
    """Read the rank's arguments, and tie its life to its agent's. Every rank calls this first."""
    config_file, checkpoints, fifo, settings, seconds = sys.argv[1:]
    end_with(os.getppid())  # torchrun gives each rank a session of its own.
    torch.set_num_threads(1)
    config = RunConfig.model_validate_json(Path(config_file).read_text())
    timeout = timedelta(seconds=float(seconds))
    return Job(config, Path(checkpoints), Path(fifo), settings, timeout)


def train(job: Job, after_step: Callable[[], None]) -> None:
    """Train in the default process group to the end, from the newest checkpoint."""
    degree = job.config.parallel.tensor
    replicas = dist.get_world_size() // degree
    slot = SlotRef(dist.get_rank() // degree, dist.get_rank() % degree)
    reporter = Reporter(job.fifo, slot.replica, slot.slot)
    request = RaiseOnRequest(reporter)
    tensor_group, data_group = new_groups(degree, replicas, slot, job.timeout)
    parallel = job.config.parallel.model_copy(update={"replicas": replicas})
    config = job.config.model_copy(update={"parallel": parallel})
    model = BareModel(config, slot, tensor_group)
    attempt = _agree_on_attempt()
    resumed = _load(job.checkpoints, model, slot.slot)
    for step in range(resumed, config.train.steps):
        model.compute_gradients(step)
        request.raise_if_asked(attempt, step)
        dist.all_reduce(model.gradients, group=data_group)
        model.apply_gradients(step)
        reporter.report(attempt, step)
        after_step()
        if (step + 1) % CHECKPOINT_STEPS == 0:
            _save(job.checkpoints, model, slot, step + 1)


def _agree_on_attempt() -> int:
    """Return a number that all ranks share and no earlier attempt had: milliseconds since boot."""
    latest = torch.tensor([int(time.monotonic() * 1000)])
    dist.all_reduce(latest, op=dist.ReduceOp.MAX)
    return int(latest.item())


def _save(checkpoints: Path, model: BareModel, slot: SlotRef, step: int) -> None:
    """Save the state before `step`. The save is complete once the file ``newest`` names it."""
    if slot.replica == 0:
        folder = checkpoints / str(step)
        folder.mkdir(exist_ok=True)
        partial = folder / f"slot{slot.slot}.partial"
        torch.save(model.state.persistent, partial)
        partial.replace(folder / f"slot{slot.slot}.pt")
    dist.barrier()
    if slot == SlotRef(0, 0):
        partial = checkpoints / "newest.partial"
        partial.write_text(str(step))
        partial.replace(checkpoints / "newest")


def _load(checkpoints: Path, model: BareModel, slot: int) -> int:
    """Load the newest complete checkpoint, if there is one, and return the step to resume at."""
    newest = checkpoints / "newest"
    if not newest.exists():
        return 0
    step = int(newest.read_text())
    saved = torch.load(checkpoints / str(step) / f"slot{slot}.pt")
    for tensor, values in zip(model.state.persistent, saved, strict=True):
        tensor.copy_(values)
    return step
