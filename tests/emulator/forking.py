"""Calls a function of a test in a process that has emulated GPUs, and the imports of a job."""

import os
import pickle
import tempfile
import traceback
from pathlib import Path

from tests.emulator.environment import emulated_gpus
from tests.support.forked import server

LIMIT_SECONDS = 300


def call(function, *arguments, gpus=1, transformer_engine=False):
    """What `function(*arguments)` returns there. It must be defined at the top of its module.

    Raises AssertionError if it raises, and EmulatorReported if the emulator reports anything.
    """
    with (
        emulated_gpus(gpus, transformer_engine=transformer_engine),
        tempfile.TemporaryDirectory() as folder,
    ):
        log = Path(folder, "log")
        child = server().start(_answer, log, dict(os.environ), pickle.dumps((function, arguments)))
        try:
            assert child.connection.poll(LIMIT_SECONDS), f"it hangs:\n{log.read_text()}"
            error, result = pickle.loads(child.connection.recv_bytes())
        except EOFError:
            raise AssertionError(f"its process died:\n{log.read_text()}") from None
        finally:
            child.kill()
            child.join()
            child.connection.close()
        assert not error, f"{log.read_text()}\n{error}"
        return result


def _answer(connection, environment, pickled):
    os.environ.clear()
    os.environ.update(environment)
    try:
        function, arguments = pickle.loads(pickled)
        answer = pickle.dumps((None, function(*arguments)))
    except BaseException:
        answer = pickle.dumps((traceback.format_exc(), None))
    connection.send_bytes(answer)
