"""A heartbeat reads the stack of the training thread, and must keep nothing of it."""

import gc
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from everstep.elastic.worker.stack_frames import training_frames


class Tensor:
    pass


@pytest.fixture
def no_garbage_collection():
    """The collector does not see GPU memory, so it may not run before a GPU is full."""
    gc.disable()
    yield
    gc.enable()


def test_reading_the_stack_keeps_no_tensor_of_the_training_thread_alive(no_garbage_collection):
    def forward():
        activation = Tensor()
        with ThreadPoolExecutor(1) as heartbeats:
            frames = heartbeats.submit(training_frames).result()
        return weakref.ref(activation), frames

    activation, frames = forward()

    assert any(frame.endswith(" forward") for frame in frames)
    assert activation() is None
