"""Runs the burn-in in a worker's child, so that the worker outlives its crash or hang."""

from __future__ import annotations

import traceback
from typing import Final, NamedTuple

import torch

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.linux.stacks import dump_stacks
from everstep.health.classify import describe_exit
from everstep.health.events import FaultKind
from everstep.health.formatting import duration
from everstep.trainer.base.children import Child
from everstep.trainer.burn_in.admission import find_defect
from everstep.trainer.config.run import RunConfig

MAX_ERROR_LENGTH: Final = 300


class BurnInResult(NamedTuple):
    """How a burn-in has failed. `defect` is empty if it has not."""

    defect: str
    kind: FaultKind


def run_burn_in(spec: WorkerSpec, config: RunConfig, device: torch.device) -> BurnInResult:
    """Test the device in this process."""
    try:
        defect = find_defect(spec, config, getattr(torch, config.train.dtype), device)
    except Exception as error:
        traceback.print_exc()
        raised = f"{type(error).__name__}: {error}".splitlines()[0][:MAX_ERROR_LENGTH]
        return BurnInResult(f"the burn-in raised {raised}", FaultKind.PROCESS_EXIT)
    return BurnInResult(defect, FaultKind.SDC)


def await_burn_in(child: Child, spec: WorkerSpec, config: RunConfig) -> BurnInResult:
    """Wait for a child's result. One that hangs is killed, and the caller must join it later."""
    seconds = time_limit(spec, config)
    if not child.connection.poll(seconds):
        dump_stacks(child.pid, "a burn-in that hangs")
        child.kill()
        return BurnInResult(f"the burn-in did not end within {duration(seconds)}", FaultKind.HANG)
    try:
        result: BurnInResult = child.connection.recv()
    except EOFError:
        how = describe_exit(child.join())
        return BurnInResult(f"the burn-in crashed: {how}", FaultKind.PROCESS_EXIT)
    child.join()
    return result


def time_limit(spec: WorkerSpec, config: RunConfig) -> float:
    """Return a limit that leaves the job time to start without the burn-in."""
    seconds = spec.health.spawn_timeout_seconds
    if spec.member.incarnation == 1:
        seconds = min(seconds, config.cluster.start_timeout_seconds or seconds)
    return seconds / 2
