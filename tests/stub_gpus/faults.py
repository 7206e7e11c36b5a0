"""Breaks the network connections of a process on stub GPUs."""

import random

from tests.stub_gpus.level import shared_folder


def break_connections(pid, seed=None):
    """Break all live communicators of a process, or the one that `seed` chooses.

    The process notices at its next launch or poll for errors. Communicators that it creates later
    are healthy. Its peers get no error before it aborts.
    """
    unfinished = shared_folder() / f"break-{pid}.part"
    unfinished.write_text("" if seed is None else str(random.Random(seed).getrandbits(31)))
    unfinished.rename(unfinished.with_suffix(""))
