"""Calls a function of a test in a process that has emulated GPUs, and the imports of a job."""

import os
import pickle
import tempfile
import traceback
from contextlib import ExitStack
from pathlib import Path

from tests.emulator.environment import emulated_gpus
from tests.support.forked import server

LIMIT_SECONDS = 300


def call(function, *arguments, gpus=1, transformer_engine=False):
    """What `function(*arguments)` returns there. It must be defined at the top of its module.

    Raises AssertionError if it raises, and EmulatorReported if the emulator reports anything.
    """
    with emulated_gpus(gpus, transformer_engine=transformer_engine):
        return _call_together(function, [arguments])[0]


def call_on_ranks(function, size, *arguments):
    """What `function(rank, size, *arguments)` returns in each of `size` processes, as in `call`."""
    with emulated_gpus(size):
        return _call_together(function, [(rank, size, *arguments) for rank in range(size)])


def _call_together(function, calls):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as started:
        log, children = Path(folder, "log"), []
        for arguments in calls:
            pickled = pickle.dumps((function, arguments))
            children.append(child := server().start(_answer, log, dict(os.environ), pickled))
            for step in child.connection.close, child.join, child.kill:
                started.callback(step)
        return [_result(child, log) for child in children]


def _result(child, log):
    assert child.connection.poll(LIMIT_SECONDS), f"it hangs:\n{log.read_text()}"
    try:
        error, result = pickle.loads(child.connection.recv_bytes())
    except EOFError:
        raise AssertionError(f"its process died:\n{log.read_text()}") from None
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
    # An exit would break the connections of ranks that have yet to answer.
    connection.poll(None)
