"""`everstep emulate`: runs a user's command on emulated GPUs, and explains what it lacks."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple, NoReturn

from everstep.trainer.tools.emulator import build, environment, foreground, missing
from everstep.trainer.tools.emulator.environment import ENGINE, ENGINE_VERSION, INSTALL_ENGINE

NOT_EXECUTABLE = 126
NOT_FOUND = 127
SHELL_SUFFIXES = (".sh", ".bash", ".slurm", ".sbatch")
REPLACES_PATH = re.compile(r"^[^#\n]*\bPYTHONPATH=(?!.*PYTHONPATH).*", re.MULTILINE)


class Ended(NamedTuple):
    """A command's exit code, and whether the emulator has reported a bug such as a race."""

    code: int
    has_reports: bool = False


def variables(gpus: int, *, transformer_engine: bool) -> dict[str, str]:
    """Build the emulator, and return its variables. Raises CannotEmulate with all that it lacks."""
    problems = build.problems()
    path = [environment.STARTUP]
    if transformer_engine and (ENGINE / "transformer_engine").exists():
        path.append(ENGINE)
    elif find_spec("transformer_engine"):
        _warn_of_other_engine()
    elif transformer_engine:
        problems.append(
            "--transformer-engine needs Transformer Engine's Python code, but not CUDA. Install it "
            f"where only emulated GPUs find it:\n  {INSTALL_ENGINE}"
        )
    if problems:
        raise build.CannotEmulate("\n".join(problems))
    build.built_library()
    return environment.variables(gpus, path) | environment.all_visible(gpus)


def run(command: Sequence[str], prepare: Callable[[], dict[str, str]]) -> Ended:
    """Run a command with the variables that `prepare` returns, which may raise CannotEmulate."""
    _add_own_programs()
    if not shutil.which(command[0]):
        return _cannot_run(command[0])
    # These would end this process before it has stopped the compiler and removed its files.
    for number in signal.SIGTERM, signal.SIGHUP:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _exit)
    code = 128 + signal.SIGINT
    try:
        with environment.applied(prepare()):
            code = _run_and_explain(command)
    except environment.EmulatorReported as reported:
        _say(f"{reported}\nReal GPUs raise no error for this, but may compute wrongly or hang.")
        return Ended(code, has_reports=True)
    except KeyboardInterrupt:
        pass
    return Ended(code)


def _run_and_explain(command: Sequence[str]) -> int:
    warnings = [*_replaced_paths(command)]
    for warning in warnings:
        _say(warning)
    with tempfile.TemporaryDirectory(prefix="emulator-") as marks:
        os.environ[missing.FOLDER] = marks
        try:
            code = foreground.run(command)
        except OSError as error:
            return _cannot_run(command[0], error).code
        remedies = missing.remedies(Path(marks))
    # The others are the codes of commands that were stopped. With 18, everstep has saved first.
    if code not in (0, 18) and code < 128:
        for warning in warnings:
            _say(warning)
        if remedies:
            _say("The command has failed, perhaps because it did not find:")
            _say("\n".join(f"- {remedy}" for remedy in remedies))
    return code


def _add_own_programs() -> None:
    """Let the command find this environment's python, torchrun and everstep without activation."""
    own = str(Path(sys.executable).parent)
    path = os.get_exec_path()
    if own not in path:
        os.environ["PATH"] = os.pathsep.join([own, *path])


def _cannot_run(program: str, error: OSError | None = None) -> Ended:
    if not os.path.isfile(program):  # noqa: PTH113, as Path raises for a name that is too long
        problem = error.strerror if error else "there is no such program"
        _say(f"Cannot run {program}: {problem}. Check its name, and install it or add it to PATH.")
        return Ended(NOT_FOUND)
    interpreter = "python" if program.endswith(".py") else "bash"
    _say(f"Cannot run {program} by itself. Write: {interpreter} {program}")
    return Ended(NOT_EXECUTABLE)


def _replaced_paths(command: Sequence[str]) -> Iterator[str]:
    """Warn of assignments to PYTHONPATH that drop the directory which starts the emulator."""
    texts = {"The command": "\n".join(command)}
    for word in command:
        with suppress(OSError):
            if word.endswith(SHELL_SUFFIXES) and Path(word).is_file():
                texts[word] = Path(word).read_text(errors="replace")
    for name, text in texts.items():
        for line in REPLACES_PATH.findall(text):
            yield (
                f"WARNING: {name} replaces PYTHONPATH, and Python then has no emulated GPUs:\n"
                f"  {line.strip()}\n"
                "Set it before `everstep emulate`, or in a script, end it with :$PYTHONPATH."
            )


def _warn_of_other_engine() -> None:
    with suppress(metadata.PackageNotFoundError):
        found = metadata.version("transformer_engine")
        if found != ENGINE_VERSION:
            _say(
                f"WARNING: The emulator has the kernels of Transformer Engine {ENGINE_VERSION}, "
                f"and this environment has {found}. If that fails, add --transformer-engine after "
                f"running:\n  {INSTALL_ENGINE}"
            )


def _exit(number: int, _frame: object) -> NoReturn:
    raise SystemExit(128 + number)


def _say(text: str) -> None:
    print(text, file=sys.stderr)
