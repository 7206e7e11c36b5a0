"""The real torchrun, in a process that has imported Megatron once for all of its ranks.

Only the start of a rank differs: it is forked instead of executed. It still ends through the
interpreter's own shutdown, which joins threads and runs exit handlers.
"""

import ctypes
import gc
import multiprocessing
import os
import signal
import subprocess
import sys
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path

import psutil

from tests.emulator.environment import level
from tests.gpu.stock_megatron.rank import prepare
from tests.gpu.stock_megatron.server import PR_SET_CHILD_SUBREAPER, PR_SET_PDEATHSIG, prctl


def serve(connection):
    """Answer each list of launches with their process ids, and then with their exit codes."""
    prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    gc.disable()
    with level().importing_before_fork():
        prepare()
        import_module("tests.gpu.stock_megatron.before_fork")
    import_module("torch.distributed.run")
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    connection.send("ready")
    with suppress(EOFError):
        while True:
            try:
                pids = [os.fork() or _become_torchrun(*each) for each in connection.recv()]
                connection.send(pids)
                codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
            finally:
                _kill_what_is_left()
            connection.send(codes)


def _kill_what_is_left():
    while children := psutil.Process().children():
        for child in children:
            child.kill()
            child.wait()


def _become_torchrun(arguments, folder, environment, log):
    try:
        from torch.distributed import run
        from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler

        os.chdir(folder)
        multiprocessing.process.ORIGINAL_DIR = str(folder)
        os.environ.update(environment)
        output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        for stream in sys.stdout, sys.stderr:
            os.dup2(output, stream.fileno())
            stream.reconfigure(line_buffering=True)
        SubprocessHandler._popen = lambda _, command, variables: _Rank(command, env=variables)
        run.main(arguments)
        os._exit(0)
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(1)


class _Rank(subprocess.Popen):
    def __init__(self, command, env):
        self._variables = env
        super().__init__(command)

    def _execute_child(self, command, *_):
        self.pid, self._child_created = os.fork(), True
        if self.pid:
            return
        os.setsid()
        for number in signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT:
            signal.signal(number, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        os.environ.update(self._variables)
        _python, _unbuffered, *sys.argv = command
        sys.path.insert(0, str(Path(sys.argv[0]).resolve().parent))
        run = b"import runpy, sys; runpy.run_path(sys.argv[0], run_name='__main__')"
        ctypes.pythonapi.Py_Exit(-ctypes.pythonapi.PyRun_SimpleString(run))


if __name__ == "__main__":
    serve(Connection(int(sys.argv[1])))
