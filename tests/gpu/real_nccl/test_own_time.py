"""The time by which stragglers are found is the GPU's, however slowly its host launches kernels."""

import statistics
import time

import torch

from tests.emulator.forking import call
from tests.stub_gpus.install import CYCLES_PER_SECOND

KERNEL_SECONDS = 0.01
HOST_SECONDS = 0.3


def time_two_kernels():
    from everstep.trainer.features.hangs import own_time

    # A stub's kernels end at the next look of a thread, so all times are longer than on a GPU.
    own_time.MAX_LEAD_SECONDS = 10.0
    timer, found = own_time.OwnTime(), []

    def work():
        torch.cuda._sleep(int(KERNEL_SECONDS * CYCLES_PER_SECOND))
        busy_until = time.perf_counter() + HOST_SECONDS
        while time.perf_counter() < busy_until:
            pass
        torch.cuda._sleep(int(KERNEL_SECONDS * CYCLES_PER_SECOND))

    for _ in range(3):
        timer.step_begins()
        for _ in range(2):
            timer.timed(work, 1)
        found.append(timer.step_ends()())
    return found


def test_a_host_that_is_slower_than_its_gpu_is_not_timed():
    found = call(time_two_kernels)
    assert 2 * KERNEL_SECONDS <= statistics.median(found) < HOST_SECONDS, found
