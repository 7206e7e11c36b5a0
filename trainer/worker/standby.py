"""The standby process of a worker, which preloads Megatron, waits for a plan, and becomes a rank.

It preloads only what the script was seen to import (`hooks.preloading`). As a fork, it may
already have modules that the script would import differently, or that `everstep update` has changed
since. Python cannot import them again, so the process then replaces itself with a new interpreter.
A `--no-python` wrapper starts one too, but only once the rank is known, since it may read RANK.
So does a script that executes Python.

Importing this module does not load torch.
"""

from __future__ import annotations

import os
import sys
from dataclasses import asdict, dataclass, replace
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

from setproctitle import setproctitle

import everstep
from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.linux.system_calls import end_with, memfd_create
from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.run_files.output import say, survive_lost_output
from everstep.trainer.base.assignment import Gpu, RankContext, WarmUp
from everstep.trainer.base.children import receive, run_and_exit
from everstep.trainer.base.crash_record import recording_errors
from everstep.trainer.hooks import cuda_variables, own_gpu, preloading
from everstep.trainer.hooks.imports import MEGATRON_LOOP
from everstep.trainer.rank.rank import Rank
from everstep.trainer.script import code_archive, code_changes
from everstep.trainer.script.execs import Exec
from everstep.trainer.worker import shared_imports
from everstep.trainer.worker.launch_script import run_until_exec
from everstep.trainer.worker.standby_context import Orders, Start


@dataclass(frozen=True, slots=True)
class Standby:
    """The arguments of a process that makes a script's imports, and later becomes a rank."""

    job: str
    spec: WorkerSpec
    first_code: code_archive.CodeSnapshot
    """The copy of the user's code that the job started with."""
    files: bytes
    """The later changes to that code."""
    wrapper: tuple[str, ...]
    may_preload: bool
    start: Start | None = None
    """The rank that the process was given before it restarted its interpreter."""
    execs: int = 0
    """How many of the script's own execs are behind the process."""

    def run(self, worker: Connection, *, is_forked: bool = True) -> NoReturn:
        """Wait to be assigned a rank, and run it."""
        with recording_errors(self.spec):
            setproctitle(f"everstep {self.job} {self.spec.member} standby")
            if is_forked and self.wrapper:
                self._start_wrapper(worker)
            if is_forked:
                self._use_code(worker)
            coming = self.start or Orders(worker)
            is_fit = self._preload()
            if isinstance(coming, Orders):
                coming = coming.await_start(self._imports if is_fit else ())
        # The worker is another one if its last rank has failed.
        spec = coming[1].spec
        with recording_errors(spec):
            replace(self, spec=spec)._become_rank(worker, coming, is_fit=is_fit)

    def _become_rank(self, worker: Connection, start: Start, *, is_fit: bool) -> NoReturn:
        if not is_fit:
            replace(self, may_preload=False, start=start)._restart_interpreter(worker)
        gpu, order = start
        debug_log.join(order.spec.debug_log, f"{order.spec.member} rank")
        files = (order if isinstance(order, WarmUp) else order.megatron).changed_files
        if files != self.files:
            replace(self, files=files, start=start).run(worker)
        if self._imports:
            preloading.set_cuda_variables(self._imports)
            cuda_variables.remember()
        own_gpu.install(index=gpu.index)
        rank = Rank(worker, gpu, self._imports)
        if isinstance(order, WarmUp):
            rank.warm_up(order)
        if self.wrapper or self.execs or rank.set_variables(order):
            if self.execs < self.code.start.execs:
                self._follow_exec(worker, gpu, order)
            rank.run(order)
        rank.wait_to_be_killed()

    @property
    def code(self) -> code_archive.CodeSnapshot:
        """The user's code with its changes."""
        return code_changes.with_changes(self.first_code, self.files)

    @property
    def _imports(self) -> tuple[code_archive.Import, ...]:
        return self.code.imports if self.may_preload and not self.wrapper else ()

    def _use_code(self, worker: Connection) -> None:
        """Switch to the job's present code, in a new interpreter if this one is unfit."""
        before = code_archive.current()
        code = self.code
        assert before is not None
        if before is not code:
            imports = before.imports, code.imports
            are_alike = before.imports == code.imports or all(map(preloading.is_plain, imports))
            if not are_alike or _imported_files() & code_changes.changed_paths(before, code):
                self._restart_interpreter(worker)
            code_archive.switch_to(code)
        if preloading.has_foreign_imports(self._imports):
            self._restart_interpreter(worker)

    def _preload(self) -> bool:
        """Make the script's imports, and return whether they succeeded without the script."""
        # CUDA reads them as it starts, which an import may cause.
        for name, value in self.code.start.variables.items():
            os.environ[name] = os.environ.get(name) or value
        try:
            shared_imports.start_cuda_as_imports_would()
            preloading.preload(self._imports)
        except Exception as error:
            say(f"Megatron is not preloaded, because that raised {error!r}.")
            return False
        if MEGATRON_LOOP in sys.modules:
            import_module("everstep.trainer.rank.generation")
        return True

    def _start_wrapper(self, worker: Connection) -> NoReturn:
        gpu, assignment = start = receive(worker)
        if not (rank := Rank(worker, gpu, ())).set_variables(assignment):
            rank.wait_to_be_killed()
        files = assignment.megatron.changed_files
        replace(self, files=files, start=start)._restart_interpreter(worker)

    def _follow_exec(self, worker: Connection, gpu: Gpu, assignment: RankContext) -> NoReturn:
        config = assignment.config

        def restart(execs: int, made: Exec) -> NoReturn:
            script = config.script.model_copy(update=asdict(made.script))
            start = gpu, replace(assignment, config=config.model_copy(update={"script": script}))
            replace(self, start=start, execs=execs, may_preload=False)._restart_interpreter(
                worker, made
            )

        assert config.script.called is not None
        follow = partial(restart, self.execs + 1)
        run_as_rank = partial(restart, self.code.start.execs)
        run_until_exec(config.script.called, follow, run_as_rank)

    def _restart_interpreter(self, worker: Connection, made: Exec | None = None) -> NoReturn:
        # The process keeps its id, its parent and its descriptors, so the worker notices nothing.
        kept = Connection(memfd_create("standby"))
        kept.send(self)
        os.lseek(kept.fileno(), 0, os.SEEK_SET)
        for inherited in kept, worker:
            os.set_inheritable(inherited.fileno(), True)
        sys.stdout.flush()
        program = f"from {__name__} import resume; resume({kept.fileno()}, {worker.fileno()})"
        if made is not None:
            made.start_python(program)
        # A wrapper may set PYTHONPATH.
        path = (
            f"+= {[str(Path(everstep.__file__).parents[1])]!r}"
            if self.wrapper
            else f"= {sys.path!r}"
        )
        program = f"import sys; sys.path {path}; {program}"
        command = [*self.wrapper, sys.executable, "-P", "-c", program]
        os.execvp(command[0], command)


def resume(kept: int, worker: int) -> NoReturn:
    """Continue a standby process that has replaced itself with a new Python interpreter.

    It gets file descriptors for its saved inputs and for the connection to its worker.
    """
    survive_lost_output()
    end_with(os.getppid())  # The parent may be a wrapper that does not `exec`.
    try:
        os.set_inheritable(worker, False)
    except OSError:
        sys.exit(
            "The --no-python wrapper has closed the rank's connection to everstep. Let it `exec` "
            "its arguments, or pass --set megatron.protection=restarts."
        )
    with Connection(kept) as file:
        standby: Standby = file.recv()
    code_archive.switch_to(standby.code)
    # As in a forked rank, an error must not wait for the script's threads and exit handlers.
    run_and_exit(lambda: standby.run(Connection(worker), is_forked=False))


def _imported_files() -> set[str]:
    # Asking a lazy module for an attribute may import it.
    paths = (getattr(module, "__dict__", {}).get("__file__") for module in [*sys.modules.values()])
    return {code_archive.absolute(path) for path in paths if isinstance(path, str)}
