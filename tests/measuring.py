"""Reads scripts without importing torch again for each, which would take most of the time."""

import os
import sys
import tempfile
from pathlib import Path

from everstep.trainer.model import in_subprocess

in_a_new_process = in_subprocess._ask


def ask(function, question, _doing):
    from tests.support.forked import server

    with tempfile.TemporaryDirectory() as folder:
        child = server().start(
            _answer, Path(folder, "log"), function, question, Path.cwd(), sys.path
        )
        try:
            return child.connection.recv()
        except EOFError:
            raise AssertionError(Path(folder, "log").read_text()) from None
        finally:
            child.kill()
            child.join()
            child.connection.close()


def _answer(connection, function, question, folder, path):
    from tests.support.forked import reply_without_gpus

    os.chdir(folder)
    sys.path[:] = path
    connection.send(reply_without_gpus(function, question))
