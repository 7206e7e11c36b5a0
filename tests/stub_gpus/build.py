"""Compiles the stubs for the CUDA build of torch on the path, once."""

import fcntl
import hashlib
import platform
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

from everstep.trainer.tools.emulator.build import CannotEmulate, find_compiler
from tests.emulator import ROOT
from tests.stub_gpus.wheels import find_wheels

SOURCES = Path(__file__).with_name("native")
OPERATORS = SOURCES / "operators.cpp"
CACHE = ROOT / "build" / "stub_gpus"
ABORT_FLAG_OFFSETS = {"2.26": 56, "2.30": 48, "2.32": 48}
"""For each version of NCCL, where its kernels find `abortFlag` in their communicator."""
UNWRAPPED_NCCL = r" (nccl(?:\w+Config|CommInitAll|CommShrink|CommGrow|\w*Signal))\("
"""Without a wrapper, these calls would succeed and lead to kernels that move no bytes."""
NVML_NOT_SUPPORTED = 3


@cache
def built_driver():
    """The directory of the libraries that replace NVIDIA's."""
    wheels = find_wheels()
    check_support(wheels.nccl_version, platform.machine())
    sources = [each for each in sorted(SOURCES.iterdir()) if each != OPERATORS]
    return _cached("driver", wheels, [*sources, Path(__file__)], _build_driver)


@cache
def built_operators():
    """The library that replaces torch's CUDA kernels."""
    return _cached("operators", find_wheels(), [OPERATORS], _build_operators) / "operators.so"


def check_support(nccl_version, machine):
    if machine != "x86_64":
        raise CannotEmulate(f"Stub GPUs patch x86-64 code in NCCL, and this machine is {machine}.")
    if nccl_version not in ABORT_FLAG_OFFSETS:
        raise CannotEmulate(
            f"Stub GPUs do not know NCCL {nccl_version}, only {', '.join(ABORT_FLAG_OFFSETS)}. "
            "Add the offset of `abortFlag` in its `ncclKernelComm` (src/include/device.h) to "
            "ABORT_FLAG_OFFSETS in tests/stub_gpus/build.py."
        )


def runtime_symbols(nccl):
    """The lines of `nm` for the copy of CUDA's runtime that is linked into NCCL."""
    if lines := re.findall(r"^\w+ t cuda[A-Z]\w*\n", _run("nm", nccl), re.MULTILINE):
        return "".join(lines)
    raise CannotEmulate(
        f"Stub GPUs need NCCL's symbol table, and {nccl} has none. Use NVIDIA's wheel of NCCL."
    )


def _cached(name, wheels, sources, build):
    digest = hashlib.sha256(str(wheels.nccl.stat().st_size).encode())
    for source in sources:
        digest.update(source.read_bytes())
    folder = CACHE / f"{name}-{wheels.version}-{digest.hexdigest()[:12]}"
    if folder.exists():
        return folder
    find_compiler()
    CACHE.mkdir(parents=True, exist_ok=True)
    # Many processes start at once. One of them compiles, and the others wait for it.
    with Path(f"{folder}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            print(f"Compiling the {name} of the stub GPUs into {folder}.", file=sys.stderr)
            unfinished = Path(f"{folder}.part")
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            build(wheels, unfinished)
            unfinished.rename(folder)
    return folder


def _build_driver(wheels, folder):
    """One library is CUDA's runtime, the driver and NVML, since they share their state."""
    name = wheels.runtime.name
    (folder / "nccl-symbols").write_text(runtime_symbols(wheels.nccl))
    (folder / "missing.cpp").write_text(_missing_functions(wheels))
    (folder / "exports").write_text(
        f"{name} {{ global: cu*; __cu*; nvml*; nccl*; stub_*; local: *; }};"
    )
    _compile(
        folder / name,
        "-O1",
        f"-DABORT_FLAG_OFFSET={ABORT_FLAG_OFFSETS[wheels.nccl_version]}",
        *wheels.include_flags,
        SOURCES / "library.cpp",
        folder / "missing.cpp",
        f"-Wl,--version-script={folder / 'exports'}",
    )
    for alias in "libcuda.so.1", "libnvidia-ml.so.1":
        (folder / alias).symlink_to(name)
    _build_empty_libraries(wheels, folder)


def _missing_functions(wheels):
    """Weak definitions, so that a function without a stub fails instead of being absent."""
    runtime = re.findall(r" T (\w+)", _run("nm", "-D", "--defined-only", wheels.runtime))
    driver = re.findall(r"CUDAAPI (cu\w+)", wheels.driver_header.read_text())
    # Callers probe for these, and do without them.
    driver = [it for it in driver if not re.search(r"_v\d|GetProcAddress|ExportTable|cuLogs", it)]
    nvml = re.findall(r'FunctionPointer\("(nvml\w+)', wheels.nvml_bindings.read_text())
    nccl = re.findall(UNWRAPPED_NCCL, wheels.nccl_header.read_text())
    results = {name: f'stub_missing("{name}")' for name in runtime + driver + nccl}
    results |= dict.fromkeys(nvml, NVML_NOT_SUPPORTED)
    return 'extern "C" int stub_missing(const char*);\n' + "".join(
        f'extern "C" [[gnu::weak]] int {name}() {{ return {result}; }}\n'
        for name, result in results.items()
    )


def _build_empty_libraries(wheels, folder):
    """torch links gigabytes of cuBLAS, cuDNN and others, which only its kernels would call."""
    users = [it for it in wheels.torch.glob("lib/libtorch*.so") if "linalg" not in it.name]
    needed = re.findall(r"Shared library: \[(lib(?:cu|nv).*)\]", _run("readelf", "-dW", *users))
    symbols = [each.partition("@") for each in set(_run("nm", "-Du", *users).split())]
    for library in set(needed) - {each.name for each in folder.iterdir()}:
        prefix = re.match(r"lib([a-z]+)", library.lower())[1]
        wanted = {
            (name, version)
            for name, _, version in symbols
            if version == library or (prefix in name.lower() and version in ("", prefix.upper()))
            if version or name.lower().startswith(prefix)
        }
        source, exports = folder / f"{library}.cpp", folder / f"{library}.exports"
        source.write_text("".join(map(_empty_function, dict(wanted))))
        version = max((version for _, version in wanted), default="")
        exports.write_text(f"{version} {{ global: *; }};")
        _compile(folder / library, source, f"-Wl,--version-script={exports}")


def _empty_function(name):
    if name == "cuptiGetResultString":
        # The profiler of torch 2.14 raises if it gets no text for another function's error.
        return f'extern "C" int {name}(int, const char** text) {{ *text = "stub"; return 0; }}\n'
    return f'extern "C" int {name}() {{ return 1; }}\n'


def _build_operators(wheels, folder):
    headers = *wheels.include_flags, f"-isystem{wheels.torch / 'include'}"
    libraries = f"-L{wheels.torch / 'lib'}", "-ltorch_cpu", "-lc10", "-lc10_cuda"
    _compile(folder / "operators.so", *headers, OPERATORS, *libraries)


def _compile(library, *args):
    flags = "-std=gnu++20", "-shared", "-fPIC", f"-Wl,-soname,{library.name}"
    _run(*find_compiler(), *flags, *args, "-o", library)


def _run(*command):
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"The stub GPUs cannot be built. {command[0]} says:\n{done.stderr}")
    return done.stdout
