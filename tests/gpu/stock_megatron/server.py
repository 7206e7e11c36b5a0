"""Imports Megatron once, and forks the ranks of each job that oracle.py asks for.

The imports take longer than a small job. everstep's fork server would do the same, but a reference
must have nothing of everstep in its processes.
"""

import ctypes
import faulthandler
import gc
import os
import signal
import sys
import traceback
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection

from tests.emulator.environment import level
from tests.gpu.stock_megatron.rank import prepare, run_script

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
DUMP_SECONDS = 10

prctl = ctypes.CDLL(None).prctl


def serve(connection):
    prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    with level().importing_before_fork():
        prepare()
        import_module("tests.gpu.stock_megatron.before_fork")
    gc.freeze()
    # A rank prints the stacks of its threads for this signal, and then dies of it.
    faulthandler.register(signal.SIGUSR1, chain=True)
    faulthandler.enable()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    signal.signal(signal.SIGALRM, _time_out)
    connection.send("ready")
    with suppress(EOFError):
        while True:
            connection.send(run_job(connection, *connection.recv()))


def run_job(connection, folder, command, ranks, environment, seconds):
    """Returns nothing if all ranks succeed, or else what happened and to which ranks."""
    alive = {}
    try:
        for rank in range(ranks):
            sys.stdout.flush()
            if not (pid := os.fork()):
                _become_rank(connection, folder, command, rank, environment)
            os.setpgid(pid, pid)
            alive[pid] = rank
        for rank, code in _exits(alive, seconds):
            if code:
                how = f"exited with {code}" if code > 0 else f"died of {signal.Signals(-code).name}"
                return f"rank {rank} {how}", [rank]
        return None
    except TimeoutError:
        hung = sorted(alive.values())
        _dump_stacks(alive)
        return f"ranks {hung} have not ended after {seconds} s", hung
    finally:
        signal.alarm(0)
        for pid in alive:
            _end_group(pid)


def _become_rank(connection, folder, command, rank, environment):
    """Never returns. The rank leads a process group, in which its data loader's workers are too."""
    code = 1
    try:
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        os.setpgid(0, 0)
        connection.close()
        for number in signal.SIGTERM, signal.SIGALRM:
            signal.signal(number, signal.SIG_DFL)
        os.chdir(folder)
        log = os.open(f"rank-{rank}.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
        for stream in sys.stdout, sys.stderr:
            os.dup2(log, stream.fileno())
            stream.reconfigure(line_buffering=True)
        os.environ.update(environment, RANK=str(rank), LOCAL_RANK=str(rank))
        run_script(folder, command)
        code = 0
    except SystemExit as error:
        traceback.print_exc()
        code = error.code if isinstance(error.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _exits(alive, seconds):
    """Yields each rank with its exit code as it ends. Raises TimeoutError after `seconds`."""
    signal.alarm(seconds)
    while alive:
        pid, status = os.wait()
        if pid in alive:
            _end_group(pid)
            yield alive.pop(pid), os.waitstatus_to_exitcode(status)


def _dump_stacks(alive):
    for pid in alive:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGUSR1)
    with suppress(TimeoutError):
        list(_exits(alive, DUMP_SECONDS))


def _end_group(leader):
    """Kill a rank and all that it started, and wait until they are gone."""
    with suppress(ProcessLookupError, ChildProcessError):
        os.killpg(leader, signal.SIGKILL)
        while True:
            os.waitpid(-leader, 0)


def _time_out(*_):
    raise TimeoutError


if __name__ == "__main__":
    serve(Connection(int(sys.argv[1])))
