"""Compiles the emulator's C++ for the torch of this interpreter, once."""

from __future__ import annotations

import fcntl
import hashlib
import importlib.util
import os
import runpy
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

SOURCES = Path(__file__).with_name("native")
CACHE = "EMULATOR_CACHE"
"""The variable that names a directory for the library, in place of the user's cache."""


class CannotEmulate(RuntimeError):
    """This machine lacks something that the emulator needs. The message has the remedy."""


def installed_torch() -> tuple[Path, dict[str, Any]]:
    """The directory of the torch on the path and the names of its version.py, without an import."""
    found = importlib.util.find_spec("torch")
    if not (found and found.origin):
        raise CannotEmulate("The GPU emulator needs torch. Install its CPU build.")
    torch = Path(found.origin).parent
    return torch, runpy.run_path(str(torch / "version.py"))


def cache() -> Path:
    """The directory of the compiled libraries."""
    if chosen := os.environ.get(CACHE):
        return Path(chosen).absolute()
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "everstep", "emulator")


def built_library() -> Path:
    """The path of the library, which is compiled now unless it is in the cache."""
    torch, build = installed_torch()
    if build.get("cuda") or build.get("hip"):
        raise CannotEmulate(
            f"The GPU emulator needs a CPU build of torch, and {torch} is built for GPUs. "
            "Install everstep into an environment with a CPU build. In a checkout, you can also "
            "run `make .venv/packages/cpu-torch`, and put that directory on PYTHONPATH."
        )
    digest = hashlib.sha256(build["git_version"].encode())
    for source in sorted(SOURCES.iterdir()):
        digest.update(source.read_bytes())
    library = cache() / f"torch-{build['__version__']}-{digest.hexdigest()[:12]}.so"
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
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not library.exists():
                _compile(torch, library)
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


def _compile(torch: Path, library: Path) -> None:
    compiler = find_compiler()
    print(f"Compiling the GPU emulator into {library}, in about a minute.", file=sys.stderr)
    unfinished = library.with_suffix(".part")
    # conda-forge keeps torch's headers in the prefix of the environment. That of a system's Python
    # is /usr, where -isystem would reorder the compiler's own headers, while -I is ignored.
    headers = [f"-I{each / 'include'}" for each in (torch, Path(sys.base_prefix))]
    command = [*compiler, "-std=c++20", "-O1", "-shared", "-fPIC", *headers]
    command += [str(SOURCES / "library.cpp"), f"-L{torch / 'lib'}", "-ltorch_cpu", "-lc10"]
    # With this name, it answers programs that look for NVIDIA's driver.
    command += ["-Wl,-soname,libcuda.so.1", "-o", str(unfinished)]
    compiled = subprocess.run(command, capture_output=True, text=True)
    if compiled.returncode:
        raise CannotEmulate(f"The GPU emulator does not compile with {torch}:\n{compiled.stderr}")
    unfinished.rename(library)
