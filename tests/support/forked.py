"""Runs the everstep command in forked processes that have already done its imports.

Within `tests.emulator.environment.emulated_gpus`, the workers have emulated GPUs.

The imports take most of the time of a small job. The launcher runs the product's own code, except
that its fork server is also forked instead of started.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import patch

import psutil
from setproctitle import getproctitle

from everstep.elastic.agent import fork_server, spawn
from everstep.elastic.allocation import torchrun
from everstep.elastic.allocation.torchrun import CommandLine, parse_command_line
from everstep.elastic.linux.spool import finish_logs
from everstep.elastic.linux.system_calls import adopt_orphans, end_with
from everstep.trainer.cli.main import app
from everstep.trainer.inspection.subprocess_main import reply
from everstep.trainer.launch.starting import head_start
from everstep.trainer.model import in_subprocess
from everstep.trainer.script import code_archive
from everstep.trainer.tools.emulator.environment import GPUS
from tests.emulator.environment import ENGINE, TRANSFORMER_ENGINE
from tests.gpu.stock_megatron import bridge


def server() -> spawn.ForkServer:
    """Forks processes that have all that a job imports, and emulated GPUs if the environment asks
    for them at this moment. It ends with this process."""
    has_engine = bool(os.environ.get(TRANSFORMER_ENGINE))
    return _server(GPUS in os.environ, has_engine, bridge.is_wanted())


@cache
def _server(is_emulated: bool, has_engine: bool, has_bridge: bool) -> spawn.ForkServer:
    preload = ("torch.distributed", "everstep.trainer.launch.starting.local", __name__)
    if is_emulated and find_spec("megatron.training"):
        preload += (
            "everstep.trainer.worker.preload",
            "tests.gpu.stock_megatron.before_fork",
        )
        preload += ("torch._dynamo", "torch.distributed.checkpoint")
    if is_emulated:
        # Ranks that run a function of a test would each take a second to import the last two.
        preload = ("tests.emulator.preload", *preload, "pytest", "hypothesis.strategies")
    if has_bridge:
        preload = (*bridge.MODULES, *preload)
    # A fork server takes the path of this process, and not PYTHONPATH.
    path = [*bridge.FOLDERS * has_bridge, *sys.path, *[ENGINE] * has_engine]
    with patch.object(sys, "path", [*map(str, path)]), patch.dict(os.environ):
        # The server outlives the code snapshot of the test that starts it.
        os.environ.pop(code_archive.ARCHIVE, None)
        return spawn.ForkServer(preload, Path(tempfile.mkdtemp()) / "fork_server.log")


def run_everstep(
    arguments: Sequence[str], log: Path, patches: Sequence[Callable[[], None]] = ()
) -> tuple[int, tuple[str, ...]]:
    """Run ``everstep ARGUMENTS``; returns its exit code, and the commands that it left running.

    `patches` are called before the launcher is forked, so what they change holds in all workers.
    """
    with contextlib.closing(
        Command(arguments, log, log.with_suffix(".runner"), patches)
    ) as command:
        return command.wait(), command.left_running


class Command:
    """``everstep ARGUMENTS`` in the background, with some of the methods of `subprocess.Popen`.

    Its parent is a runner, which calls the `patches` and writes its own errors to `runner_log`.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        log: Path,
        runner_log: Path,
        patches: Sequence[Callable[[], None]],
    ) -> None:
        here = (dict(os.environ), str(Path.cwd()), patches)
        self._runner = server().start(_run, runner_log, list(arguments), str(log), *here)
        self.returncode: int | None = None
        self.left_running: tuple[str, ...] = ()
        try:
            self.pid: int = self._runner.connection.recv()
        except EOFError:
            self.close()
            raise AssertionError(f"everstep was not started:\n{runner_log.read_text()}") from None

    def poll(self, timeout: float | None = 0) -> int | None:
        if self.returncode is None and self._runner.connection.poll(timeout):
            self.returncode, self.left_running = self._runner.connection.recv()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        code = self.poll(timeout)
        assert code is not None, f"everstep did not exit within {timeout} s"
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def processes(self) -> list[int]:
        """The command's process and all that it has started, including orphans.

        An orphan that has ended does not count, although the runner may not have reaped it yet.
        """
        return [pid for pid in descendants(self._runner.pid) if not _has_ended(pid)]

    def close(self) -> None:
        """Kill whatever is left of the command."""
        for pid in self.processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._runner.kill()
        self._runner.join()
        self._runner.connection.close()


def _has_ended(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def _run(
    connection: Connection,
    arguments: list[str],
    log: str,
    environment: Mapping[str, str],
    folder: str,
    patches: Sequence[Callable[[], None]],
) -> None:
    """Whatever the launcher leaves behind becomes a child of this process."""
    # The library finds a process's title through the environment that the process was started with.
    getproctitle()
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    for each in patches:
        each()
    adopt_orphans()
    launcher = start(arguments, Path(log))
    connection.send(launcher)
    _, status = os.waitpid(launcher, 0)
    connection.send((os.waitstatus_to_exitcode(status), left_over()))
    # The orphans can be found only while this process lives.
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()


def start(arguments: list[str], log: Path) -> int:
    """Fork ``everstep ARGUMENTS``, which ends with this process; returns its process id."""
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    parent, launcher = os.getpid(), os.fork()
    if launcher:
        os.close(output)
        return launcher
    end_with(parent)
    for number in fork_server.MANAGERS_SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.setsid()
    os.dup2(output, 1)
    os.dup2(output, 2)
    control, server = new_fork_server()

    in_subprocess._ask = reply_without_gpus
    torchrun.parse_command_line = _parse_in_this_process
    head_start.importing_ahead = lambda *_: contextlib.nullcontext()
    begin = spawn.ForkServer.__init__

    def adopt(self: spawn.ForkServer, preload: tuple[str, ...], log: Path) -> None:
        # If this one ends, the next one is started as in the product.
        spawn.ForkServer.__init__ = begin  # type: ignore[method-assign]
        adopt_orphans()
        self.answers_due = 1
        self.control, self._process = control, server  # type: ignore[assignment]

    spawn.ForkServer.__init__ = adopt  # type: ignore[method-assign]
    status = 1
    try:
        app(arguments)
    except SystemExit as exit:
        status = exit.code if isinstance(exit.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        # A run that finds its job complete has no use for it, and does not end it.
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            server.kill()
            server.wait()
        finish_logs()
        os._exit(status)


def new_fork_server() -> tuple[socket.socket, Forked]:
    """Fork a fork server with this process's imports, and return its socket and its process."""
    control, theirs = socket.socketpair()
    launcher = os.getpid()
    server = os.fork()
    if server == 0:
        os.dup2(theirs.fileno(), 3)
        os.closerange(4, 1000)
        fork_server.main(3, launcher, ())
    theirs.close()
    return control, Forked(server)


def reply_without_gpus(function: str, question: bytes, *_: str) -> bytes:
    """What `apart` asks a new process for, from this one, which has the imports."""
    with patch.dict(os.environ, CUDA_VISIBLE_DEVICES=""):
        return reply(function, question)


def _parse_in_this_process(words: Sequence[str], own: Mapping[str, bool]) -> CommandLine:
    """Parse torchrun's options without importing torch again. Errors take the product's path."""
    from everstep.elastic.allocation.torchrun_parser import parse

    line = CommandLine(**parse(words, own))
    return parse_command_line(words, own) if line.error else line


def descendants(pid: int) -> Iterator[int]:
    """All processes below this one, nearest first."""
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            for child in (thread / "children").read_text().split():
                yield int(child)
                yield from descendants(int(child))


def left_over() -> tuple[str, ...]:
    """The commands of all processes below this one but those that are ending."""
    commands = []
    for pid in descendants(os.getpid()):
        with contextlib.suppress(OSError):
            commands.append(Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " "))
    return tuple(filter(None, commands))


class Forked:
    """What `subprocess.Popen` offers of a fork server that was forked instead of started."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)

    def wait(self) -> int:
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
