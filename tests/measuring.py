"""Measures models without importing torch anew for each, which would take most of the time."""

import os
import sys
import tempfile
from pathlib import Path

from everstep.trainer.model import described

in_a_new_process = described._ask


def ask(request, check):
    from tests.chaos.forked import server

    with tempfile.TemporaryDirectory() as folder:
        child = server().start(_answer, Path(folder, "log"), request, check, Path.cwd(), sys.path)
        try:
            return child.connection.recv()
        finally:
            child.kill()
            child.join()
            child.connection.close()


def _answer(connection, request, check, folder, path):
    from everstep.trainer.model.examination import answer

    os.chdir(folder)
    sys.path[:] = path
    connection.send(answer(request, check))
