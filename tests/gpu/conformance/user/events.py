"""What can befall a job. Each event strikes once, from the last rank, as an iteration begins."""

import errno
import json
import os
import select
import signal
import sys
import threading
from pathlib import Path

import probe
import torch
from torch.distributed.checkpoint import filesystem


def strike(iteration, _model):
    name = probe.ORDERS["events"].get(str(iteration))
    mark = probe.RECORD / (f"event-{iteration}" if _is_last_rank() else f"held-{probe.rank()}")
    _await_deletions()
    # All ranks wait for a signal, or chance would decide which of them begin the iteration.
    if name and (_is_last_rank() or name in ("cancel", "cut_power")) and not mark.exists():
        mark.touch()
        globals()[name]()


def _await_deletions():
    """Otherwise chance would decide how much is left of a checkpoint that Megatron is deleting."""
    for thread in threading.enumerate():
        if "delete_checkpoint" in thread.name or "remove_iter_ckpts" in thread.name:
            thread.join()


def _is_last_rank():
    return probe.rank() == torch.distributed.get_world_size() - 1


def kill(*_, **__):
    os.kill(os.getpid(), signal.SIGKILL)


def lose_gpu():
    """The rank dies with its GPU. Under torchrun, which would give up, it is repaired at once."""
    (probe.RECORD / f"hardware/@{torch.cuda.current_device()}.dead").touch()
    kill()


def regain_gpu():
    """The GPU is repaired, and the rank waits until the launcher has noticed."""
    dead = [*probe.RECORD.glob("hardware/*.dead")]
    for path in dead:
        path.unlink()
    while dead and "EMULATED_HARDWARE" in os.environ and not (probe.RECORD / "regained").exists():
        select.select([], [], [], 0.05)


def raise_error():
    raise OSError(errno.EIO, "The data is away.")


def kill_in_save():
    """The rank dies in the next save, once it has made a file."""
    # Which package has the writer depends on Megatron's version.
    writers = [
        module for name, module in [*sys.modules.items()] if name.endswith(".filesystem_async")
    ]
    for module in filesystem, *writers:
        module._write_item = kill


def kill_in_test():
    """The rank dies on the test set, after the last checkpoint."""
    from megatron.training import training

    def evaluate(prefix, *args, plain=training.evaluate_and_print_results, **kwargs):
        return kill() if "test" in prefix else plain(prefix, *args, **kwargs)

    training.evaluate_and_print_results = evaluate


def stall_saves():
    """Asynchronous saves from now on take longer than this process lives."""
    from nvidia_resiliency_ext.checkpointing.async_ckpt.core import AsyncCallsQueue

    AsyncCallsQueue.maybe_finalize_async_calls = lambda *_, **__: []


def _is_announced():
    return _is_logged("received sig")


def _is_logged(words):
    return any(words in it.read_text().lower() for it in probe.RECORD.glob("*.out"))


def cancel(number=signal.SIGTERM, has_effect=_is_announced):
    """SIGTERM to the launchers, as from Kubernetes. The rank waits until that has had an effect."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    signal.set_wakeup_fd(writing)
    # Another rank may have been so quick that torchrun's signal has come and gone already.
    if _is_logged(f"sending process {os.getpid()} closing signal"):
        select.select([reading], [], [], 1)
        return
    _signal_launchers(number)
    while not has_effect():
        if select.select([reading], [], [], 0.05)[0] and number in os.read(reading, 100):
            return


def cancel_in_a_long_step():
    """The step ends only if the signal reaches the rank, or a snapshot reaches the disk."""
    cancel(has_effect=lambda: any(Path("saved").glob("everstep/snapshot-*/*.share")))


def cancel_in_an_endless_step():
    """The step ends only if the signal reaches the rank."""
    cancel(has_effect=lambda: False)


def interrupt():
    cancel(signal.SIGINT)


def warn():
    """As Slurm's --signal does before the time limit."""
    cancel(signal.SIGUSR1)


def cut_power():
    _signal_launchers(signal.SIGKILL)
    threading.Event().wait()


def edit_blend():
    """Someone prepares the next run."""
    Path("blend.txt").write_text("1 web 9 code")


def _signal_launchers(number):
    if not _is_last_rank():
        return
    for pid in json.loads((probe.RECORD / "launchers.json").read_text()):
        os.kill(pid, number)
