"""A heartbeat reads the stack of the training thread, and must keep nothing of it."""

import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

from everstep.health.events import DeviceId
from everstep.trainer.own_loop.worker.stack_snapshot import FlightRecorder, stack_snapshot

NO_GROUPS = SimpleNamespace(
    collective_log=SimpleNamespace(waits_in=None, awaited=(), strays=()), communicators=()
)


@pytest.fixture
def no_garbage_collection():
    """The collector does not see device memory, so it may not run before a GPU is full."""
    gc.disable()
    yield
    gc.enable()


def test_a_heartbeat_keeps_no_tensor_of_the_training_thread_alive(no_garbage_collection):
    def forward():
        activation = torch.ones(4)
        with ThreadPoolExecutor(1) as heartbeats:
            found = heartbeats.submit(stack_snapshot, DeviceId(0, 0), NO_GROUPS, FlightRecorder())
        return weakref.ref(activation), found.result()

    activation, found = forward()
    assert found.stack
    assert activation() is None
