"""The standby process of a worker, which imports Megatron, waits for a plan, and becomes a rank.

`everstep update` may change files that the process has already imported, for example in a Megatron
checkout. Python cannot import those files again, so the process then replaces itself with a new
interpreter.
"""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from typing import NoReturn

from setproctitle import setproctitle

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.run_files.output import survive_lost_output
from everstep.trainer.megatron_loop.adapter.slow_imports import import_training
from everstep.trainer.megatron_loop.assignment import Assignment, Gpu
from everstep.trainer.megatron_loop.rank import run_rank
from everstep.trainer.process.errors import recording_errors
from everstep.trainer.script import code_changes, snapshot


@dataclass(frozen=True, slots=True)
class Standby:
    """The arguments of a process that imports Megatron in advance and later becomes a rank.

    `first_code` is the copy of the user's code that the job started with, and `files` encodes the
    later changes to it. The process may restart its interpreter to load changed code. `start`
    then preserves the rank that it had already been given.
    """

    job: str
    spec: WorkerSpec
    first_code: snapshot.Snapshot | None
    files: bytes
    is_bridge: bool
    start: tuple[Gpu, Assignment] | None = None

    def run(self, connection: Connection) -> NoReturn:
        """Wait to be assigned a rank, and run it. `connection` leads to the worker process."""
        with recording_errors(self.spec):
            setproctitle(f"everstep {self.job} {self.spec.member} standby")
            if self.files:
                self._use_code(connection)
            # A large plan does not fit into the socket, and the worker must not wait for it.
            coming = ThreadPoolExecutor(1).submit(lambda: self.start or connection.recv())
            import_training(bridge=self.is_bridge)
            gpu, assignment = start = coming.result()
            if (files := assignment.snapshots.changed_files) != self.files:
                replace(self, files=files, start=start)._use_code(connection)
            run_rank(connection, gpu, assignment)

    def _use_code(self, connection: Connection) -> None:
        assert self.first_code is not None
        before, code = snapshot.current(), code_changes.with_changes(self.first_code, self.files)
        # Asking a lazy module for an attribute may import it.
        paths = (
            getattr(module, "__dict__", {}).get("__file__") for module in [*sys.modules.values()]
        )
        imported = {snapshot.absolute(path) for path in paths if isinstance(path, str)}
        assert before is not None
        if imported & code_changes.changed_paths(before, code):
            self._restart_interpreter(connection)
        snapshot.switch_to(code)

    def _restart_interpreter(self, connection: Connection) -> NoReturn:
        # The process keeps its id, its parent and its descriptors, so the worker notices nothing.
        kept = Connection(memfd_create("standby"))
        kept.send(self)
        os.lseek(kept.fileno(), 0, os.SEEK_SET)
        for inherited in kept, connection:
            os.set_inheritable(inherited.fileno(), True)
        program = (
            f"import sys; sys.path[:] = {sys.path!r}; from {__name__} import resume; "
            f"resume({kept.fileno()}, {connection.fileno()})"
        )
        sys.stdout.flush()
        os.execv(sys.executable, [sys.executable, "-c", program])


def resume(kept: int, worker: int) -> NoReturn:
    """Continue a standby process that has replaced itself with a new Python interpreter.

    It gets file descriptors for its saved inputs and for the connection to its worker.
    """
    survive_lost_output()
    os.set_inheritable(worker, False)
    with Connection(kept) as file:
        standby: Standby = file.recv()
    assert standby.first_code is not None
    snapshot.switch_to(code_changes.with_changes(standby.first_code, standby.files))
    standby.run(Connection(worker))
