"""Finds and tests a new worker's GPU, in children, because any call of a driver may crash.

Only a GPU on which CUDA does not start ends the worker. An error or hang of NVML costs the NVLink
domain, and any other counts as a failed burn-in, which the job ignores if all of its GPUs have one.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection
from contextlib import suppress
from multiprocessing.connection import Connection
from subprocess import DEVNULL, PIPE, Popen
from typing import Final, NamedTuple

import torch

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE
from everstep.elastic.run_files.output import say
from everstep.health.classify import describe_exit
from everstep.health.events import FaultKind
from everstep.health.formatting import duration
from everstep.trainer.base.accelerators import accelerator_of
from everstep.trainer.base.children import Child, exit_like_child
from everstep.trainer.base.crash_record import recording_errors
from everstep.trainer.burn_in.admission import accelerator_name
from everstep.trainer.config.run import RunConfig
from everstep.trainer.worker import nvlink
from everstep.trainer.worker.burn_in import BurnInResult, await_burn_in, run_burn_in, time_limit
from everstep.trainer.worker.early_test import EarlyTest
from everstep.trainer.worker.numa import cpus_near

_CONTROL: Final = (
    "import torch; print('\\nGPUs', torch.cuda.device_count(), flush=True); "
    "torch.cuda.set_device(int(input()))"
)
"""Starts CUDA as a rank under torchrun would, in a process that has nothing of everstep's."""


class CheckedGpu(NamedTuple):
    """What a worker knows of its GPU. `dying` are killed children that it must join later."""

    index_on_host: int
    burn_in: BurnInResult
    cpus: set[int]
    uuid: str = ""
    fabric: str = ""
    dying: tuple[Child, ...] = ()


def check_gpu(
    spec: WorkerSpec, config: RunConfig, others: Collection[Connection], early: EarlyTest | None
) -> CheckedGpu:
    """Return the worker's GPU, or exit if it is unusable. The children close `others`."""
    gpu = (early and _tested_early(spec, config, early)) or _tested(spec, config, others)
    asker = Child(lambda worker: worker.send(nvlink.domain_of(gpu.uuid)), others)
    seconds = min(spec.health.probe_timeout_seconds, time_limit(spec, config) / 2)
    return gpu._replace(fabric=_domain_from(asker, seconds), dying=(*gpu.dying, asker))


def _tested_early(spec: WorkerSpec, config: RunConfig, early: EarlyTest) -> CheckedGpu | None:
    found = early.result(time_limit(spec, config) / 2)
    is_special = spec.thorough or spec.skips_burn_in or any(it.fails_burn_in for it in spec.faults)
    if found is None or is_special:
        return None
    return CheckedGpu(early.gpu, BurnInResult(found.defect, FaultKind.SDC), found.cpus, found.uuid)


def _tested(spec: WorkerSpec, config: RunConfig, others: Collection[Connection]) -> CheckedGpu:
    def main(worker: Connection) -> None:
        with recording_errors(spec):
            index, device = _start_cuda(spec, config)
        worker.send(index)
        worker.send((accelerator_name(device), cpus_near(index, config.script.numa_binding)))
        worker.send(run_burn_in(spec, config, device))

    child = Child(main, others)
    try:
        index = child.connection.recv()
    except EOFError:
        return _after_failed_start(spec, config, child.join())
    uuid = ""
    cpus = os.sched_getaffinity(0)
    with suppress(EOFError):
        uuid, cpus = child.connection.recv()
    burn_in = await_burn_in(child, spec, config)
    return CheckedGpu(index, burn_in, cpus, uuid, dying=(child,) if child.is_killed else ())


def _start_cuda(spec: WorkerSpec, config: RunConfig) -> tuple[int, torch.device]:
    index = accelerator_of(spec.member.device, config.cluster, torch.cuda.device_count())
    if index is None:
        if not config.megatron.why_no_hooks:
            raise RuntimeError("Megatron needs GPUs, but torch sees none here.")
        return spec.member.device.index, torch.device("cpu")
    device = torch.device("cuda", index)
    torch.cuda.set_device(device)
    return index, device


def _after_failed_start(spec: WorkerSpec, config: RunConfig, code: int) -> CheckedGpu:
    # The control takes seconds, for which a recovery from a dead GPU must not wait.
    is_in_doubt = spec.skips_burn_in or spec.member.incarnation % INCARNATIONS_PER_LIFE == 1
    index = _run_control(spec, config) if is_in_doubt else None
    if index is None:
        exit_like_child(code)
    with suppress(OSError):  # It must not explain a later failure.
        spec.error_file.unlink()
    defect = f"CUDA starts in a new interpreter, but not for the burn-in: {describe_exit(code)}"
    burn_in = BurnInResult(defect, FaultKind.PROCESS_EXIT)
    return CheckedGpu(index, burn_in, os.sched_getaffinity(0))


def _run_control(spec: WorkerSpec, config: RunConfig) -> int | None:
    """Return the GPU's index if a new interpreter can use it."""
    command = sys.executable, "-P", "-c", _CONTROL
    with (
        suppress(OSError, ValueError),
        Popen(command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, text=True) as control,
    ):
        counts = (line.split()[1] for line in control.stdout or () if line.startswith("GPUs "))
        index = accelerator_of(spec.member.device, config.cluster, int(next(counts, 0)))
        control.communicate(str(index))
        return None if control.returncode else index
    return None


def _domain_from(asker: Child, seconds: float) -> str:
    """Return the NVLink domain that a child sends in time, or "". The child is killed."""
    try:
        with suppress(EOFError):
            if asker.connection.poll(seconds):
                return str(asker.connection.recv())
        say(
            f"NVML has crashed, or not answered within {duration(seconds)}. {nvlink.ADVICE}",
            err=True,
        )
        return ""
    finally:
        asker.kill()
