"""Compiles the emulator's C++ for the torch of this interpreter, once."""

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

ROOT = Path(__file__).parents[2]
SOURCES = Path(__file__).with_name("native")
CACHE = ROOT / "build" / "emulator"


class CannotEmulate(RuntimeError):
    """This machine lacks something that the emulator needs. The message has the remedy."""


def installed_torch():
    """The directory of the torch on the path and the names of its version.py, without an import."""
    torch = Path(importlib.util.find_spec("torch").origin).parent
    return torch, runpy.run_path(str(torch / "version.py"))


def built_library():
    """The path of the library, which is compiled now unless it is in the cache."""
    torch, build = installed_torch()
    if build.get("cuda") or build.get("hip"):
        raise CannotEmulate(
            f"The GPU emulator needs a CPU build of torch, and {torch} is built for GPUs. "
            "Run `make .venv/packages/cpu-torch` and put that directory on PYTHONPATH, or switch "
            "the environment with `make setup TORCH=cpu`."
        )
    digest = hashlib.sha256(build["git_version"].encode())
    for source in sorted(SOURCES.iterdir()):
        digest.update(source.read_bytes())
    library = CACHE / f"torch-{build['__version__']}-{digest.hexdigest()[:12]}.so"
    if not library.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        # Many processes start at once. One of them compiles, and the others wait for it.
        with library.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not library.exists():
                _compile(torch, library)
    return library


def find_compiler():
    compiler = shlex.split(os.environ.get("CXX") or "g++")
    if not shutil.which(compiler[0]):
        raise CannotEmulate(
            f"The GPU emulator needs a C++20 compiler, and there is no {compiler[0]}. Install the "
            "package g++ (Debian, Ubuntu) or gcc-c++ (Fedora), or name a compiler in CXX."
        )
    return compiler


def _compile(torch, library):
    compiler = find_compiler()
    print(f"Compiling the GPU emulator into {library}, in about a minute.", file=sys.stderr)
    unfinished = library.with_suffix(".part")
    # conda-forge keeps torch's headers in the prefix of the environment.
    headers = [f"-isystem{each / 'include'}" for each in (torch, Path(sys.base_prefix))]
    command = [*compiler, "-std=c++20", "-O1", "-shared", "-fPIC", *headers]
    command += [SOURCES / "library.cpp", f"-L{torch / 'lib'}", "-ltorch_cpu", "-lc10"]
    # With this name, it answers programs that look for NVIDIA's driver.
    command += ["-Wl,-soname,libcuda.so.1", "-o", unfinished]
    compiled = subprocess.run(command, capture_output=True, text=True)
    if compiled.returncode:
        raise RuntimeError(f"The GPU emulator does not compile with {torch}:\n{compiled.stderr}")
    unfinished.rename(library)
