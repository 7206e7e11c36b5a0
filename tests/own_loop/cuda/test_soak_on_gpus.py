"""The soak of `tests/own_loop/gloo/test_soak.py` on emulated GPUs, where groups are NCCL's."""

import pytest
from soak import JOBS, soak


@pytest.mark.chaos
@pytest.mark.parametrize("name", JOBS)
def test_100_generations_over_nccl_leak_nothing(cluster, name):
    # A communicator makes some connections at their first use, and is aborted in a thread.
    soak(cluster, JOBS[name], slack=12)
