"""Compiles the emulator's C++ for the torch of this interpreter, once."""

from __future__ import annotations

import fcntl
import hashlib
import importlib.util
import os
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from everstep.trainer.tools.emulator.missing import PIP_INSTALL

SOURCES = Path(__file__).with_name("native")
CACHE = "EMULATOR_CACHE"
"""The variable that names a directory for the library, in place of the user's cache."""
CPU_INDEX = "https://download.pytorch.org/whl/cpu"
PROGRESS_SECONDS = 15
ERROR_LINES = 20


class CannotEmulate(RuntimeError):
    """This machine lacks something that the emulator needs. The message has the remedy."""


def installed_torch() -> tuple[Path, dict[str, Any]]:
    """The directory of the torch on the path and the names of its version.py, without an import."""
    found = importlib.util.find_spec("torch")
    if not (found and found.origin):
        raise CannotEmulate(
            f"The GPU emulator needs a CPU build of torch. Install it with:\n"
            f"  {PIP_INSTALL} torch --index-url {CPU_INDEX}"
        )
    torch = Path(found.origin).parent
    return torch, runpy.run_path(str(torch / "version.py"))


def cache() -> Path:
    """The directory of the compiled libraries."""
    if chosen := os.environ.get(CACHE):
        return Path(chosen).absolute()
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "everstep", "emulator")


def problems() -> list[str]:
    """All that this machine lacks to have the library, each with its remedy."""
    found = []
    try:
        if _library().exists():
            return []
    except CannotEmulate as error:
        found.append(str(error))
    try:
        find_compiler()
    except CannotEmulate as error:
        found.append(str(error))
    return found


def built_library() -> Path:
    """The path of the library, which is compiled now unless it is in the cache."""
    library = _library()
    if not library.exists():
        try:
            library.parent.mkdir(parents=True, exist_ok=True)
            lock = library.with_suffix(".lock").open("w")
        except OSError as error:
            raise CannotEmulate(
                f"The GPU emulator cannot be built in {library.parent}: {error.strerror}. "
                f"Name another directory in {CACHE}."
            ) from None
        # Many processes start at once. One of them compiles, and the others wait for it.
        with lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                print("Waiting for another process to compile the GPU emulator.", file=sys.stderr)
                fcntl.flock(lock, fcntl.LOCK_EX)
            if not library.exists():
                _compile(library)
    return library


def has_compiler() -> bool:
    """Whether `find_compiler` succeeds."""
    return shutil.which(_compiler()[0]) is not None


def find_compiler() -> list[str]:
    """The command of the C++ compiler. Raises CannotEmulate if there is none."""
    compiler = _compiler()
    if not has_compiler():
        raise CannotEmulate(
            f"The GPU emulator needs a C++20 compiler, and there is no {compiler[0]}. Install the "
            "package g++ (Debian, Ubuntu) or gcc-c++ (Fedora), or name a compiler in CXX."
        )
    return compiler


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CXX") or "g++")


def _library() -> Path:
    """Where the library for the installed torch belongs. Raises CannotEmulate."""
    torch, build = installed_torch()
    if build.get("cuda") or build.get("hip"):
        raise CannotEmulate(
            f"The GPU emulator needs a CPU build of torch, and {torch} is built for GPUs. "
            "Use a new environment if you still need that build. This replaces it:\n"
            f"  {PIP_INSTALL} --force-reinstall --no-deps torch --index-url {CPU_INDEX}"
        )
    digest = hashlib.sha256(build["git_version"].encode())
    for source in sorted(SOURCES.iterdir()):
        digest.update(source.read_bytes())
    return cache() / f"torch-{build['__version__']}-{digest.hexdigest()[:12]}.so"


def _compile(library: Path) -> None:
    compiler = find_compiler()
    torch, _ = installed_torch()
    print(f"Compiling the GPU emulator into {library}, once, in about a minute.", file=sys.stderr)
    # conda-forge keeps torch's headers in the prefix of the environment. That of a system's Python
    # is /usr, where -isystem would reorder the compiler's own headers, while -I is ignored.
    headers = [f"-I{each / 'include'}" for each in (torch, Path(sys.base_prefix))]
    command = [*compiler, "-std=c++20", "-O1", "-shared", "-fPIC", *headers]
    command += [str(SOURCES / "library.cpp"), f"-L{torch / 'lib'}", "-ltorch_cpu", "-lc10"]
    # With this name, it answers programs that look for NVIDIA's driver.
    command += ["-Wl,-soname,libcuda.so.1"]
    with tempfile.TemporaryDirectory(dir=library.parent, ignore_cleanup_errors=True) as folder:
        unfinished = Path(folder, library.name)
        code, errors = _run_compiler([*command, "-o", str(unfinished)], folder)
        if code:
            first_errors = "\n".join(errors.splitlines()[:ERROR_LINES])
            raise CannotEmulate(
                f"The GPU emulator does not compile with {torch}:\n{first_errors}\n"
                "It needs 2 GB of memory and a compiler for C++20, which you can name in CXX."
            )
        unfinished.rename(library)


def _run_compiler(command: list[str], scratch: str) -> tuple[int, str]:
    """Return its exit code and errors. After an interruption, none of its processes is left."""
    started = time.monotonic()
    with subprocess.Popen(
        command,
        env=os.environ | {"TMPDIR": scratch},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        process_group=0,
    ) as process:
        try:
            while True:
                with suppress(subprocess.TimeoutExpired):
                    errors, _ = process.communicate(timeout=PROGRESS_SECONDS)
                    return process.returncode, errors
                print(f"Still compiling after {time.monotonic() - started:.0f} s.", file=sys.stderr)
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)
