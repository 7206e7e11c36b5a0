"""Keeps a rank and its data loader workers alive when a cluster manager signals the job to end.

Slurm sends SIGTERM to all processes of a job at once, but they are still needed for the last
checkpoint. The handlers do nothing, because SIG_IGN would be inherited by every program that the
script starts.
"""

from __future__ import annotations

import atexit
import signal
from multiprocessing.popen_fork import Popen

from everstep.elastic.agent.fork_server import MANAGERS_SIGNALS
from everstep.trainer.megatron_loop.adapter.imports import when_imported
from everstep.trainer.megatron_loop.base import sigterm


def outlive_managers_signals() -> None:
    """Install handlers that do nothing for `MANAGERS_SIGNALS`, in this process and its forks."""
    _do_nothing_on_them()
    when_imported("torch", _protect_data_loaders)
    # Pools, data loaders and Python's exit end their processes with SIGTERM, and wait for them.
    Popen.terminate = Popen.kill  # type: ignore[method-assign]


def _protect_data_loaders() -> None:
    from torch.utils.data._utils import signal_handling

    set_handlers = signal_handling._set_worker_signal_handlers

    def in_a_data_loader() -> None:
        set_handlers()
        _do_nothing_on_them()

    signal_handling._set_worker_signal_handlers = in_a_data_loader
    # torch would raise for each worker of a data loader that is killed at the exit.
    atexit.register(signal.signal, signal.SIGCHLD, signal.SIG_DFL)


def _do_nothing_on_them() -> None:
    for number in MANAGERS_SIGNALS:
        signal.signal(number, sigterm.ignore)
        signal.siginterrupt(number, False)
