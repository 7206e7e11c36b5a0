"""Tests a node's GPUs while the fork server still imports Megatron, before any worker exists.

The tests are children of the server, and each GPU's first worker inherits the pipe to its own. A
test can only save time: after a crash, an error or a hang, the worker tests the GPU as usual.
Importing this module does not load torch.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import NamedTuple

import msgspec

from everstep.health.events import DeviceId
from everstep.trainer.base.children import Child


class Order(msgspec.Struct, frozen=True):
    """Each device's GPU, and the job's `train.dtype`, `health.burn_in` and NUMA binding."""

    gpus: list[tuple[DeviceId, int]]
    dtype: str
    level: str
    numa_binding: str | None


class Result(NamedTuple):
    """What a test has found. `defect` is empty if the GPU has passed."""

    uuid: str
    cpus: set[int]
    defect: str


@dataclass(frozen=True, slots=True)
class EarlyTest:
    """The test of the GPU with this index on its host."""

    gpu: int
    child: Child

    def result(self, seconds: float) -> Result | None:
        """Wait until the process has ended, and so has freed its context."""
        if not wait([self.child.sentinel], seconds):
            self.child.kill()
        with suppress(EOFError):
            if self.child.connection.poll():
                found: Result = self.child.connection.recv()
                return found
        return None


_tests: dict[DeviceId, EarlyTest] = {}


def begin_if_ordered(order_file: Path) -> None:
    """Fork the tests once. The file is empty until the launcher knows that the GPUs are ours."""
    if _tests:
        return
    with suppress(OSError, msgspec.DecodeError):
        order = msgspec.json.decode(order_file.read_bytes(), type=Order)
        for device, gpu in order.gpus:
            _tests[device] = EarlyTest(gpu, Child(partial(_test, order, gpu), ()))


def take(device: DeviceId | None) -> EarlyTest | None:
    """Return the test of a worker's device, if it has one, and close the others."""
    own = _tests.pop(device, None) if device else None
    while _tests:
        other = _tests.popitem()[1].child
        os.close(other.sentinel)
        other.connection.close()
    return own


def _test(order: Order, gpu: int, worker: Connection) -> None:
    import torch

    from everstep.trainer.burn_in.admission import accelerator_name, first_defect
    from everstep.trainer.worker.numa import cpus_near

    device = torch.device("cuda", gpu)
    torch.cuda.set_device(device)
    defect = first_defect(device, getattr(torch, order.dtype), order.level)
    worker.send(Result(accelerator_name(device), cpus_near(gpu, order.numa_binding), defect))
