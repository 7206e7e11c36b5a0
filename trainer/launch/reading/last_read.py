"""Spares a resume the read of its script, if nothing has changed that the last read looked at.

A read notes the variables and files that the script used (`inspection.inputs`), and its result is
stored with the run's code. It stays a hint, which the ranks confirm like that of any read.
"""

from __future__ import annotations

import hashlib
import os
import posix
import stat
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace
from xxhash import xxh3_64_hexdigest

from everstep.elastic.run_files.earlier_run import read_earlier
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.redaction import (
    has_secrets,
    names_secret,
    secrets_of_command,
    secrets_of_environment,
)
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.trainer.config.script import Script
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.reading.flags import Flags, Inputs
from everstep.trainer.script import code_archive
from everstep.trainer.script.code_archive import CodeSnapshot, Stamp
from everstep.trainer.script.libraries import libraries_digest

ALL_VARIABLES: Final = "*"
"""Stands for the names of all variables, in the inputs of a script that has listed them."""
_GPUS: Final = Path("/proc/driver/nvidia/gpus")


class _LastRead(msgspec.Struct, frozen=True):
    digest: str
    variables: list[str]
    paths: list[str]
    flags: Flags


def last_code(find_run_dir: Callable[[], Path | None]) -> CodeSnapshot | None:
    """Return the code of the run's last launch, unless importing it could do something unwanted."""
    with suppress(OSError, ValueError):
        run_dir = find_run_dir()
        if run_dir is None or (run_dir / CODE_FILE).stat().st_uid != os.getuid():
            return None
        code = code_archive.read_archive(run_dir / CODE_FILE)
        if not code.lacks_values and all(_is_unedited(it, code) for it in code.imported.values()):
            return code
    return None


def _is_unedited(path: str, code: CodeSnapshot) -> bool:
    return code.stamps.get(path) == Stamp.of(path) or Path(path).read_bytes() == code.files[path]


def read_unless_known(
    read: Callable[[Script], Flags], run_dir: Path | None, script: Script
) -> Flags:
    """Return the last read of the run in `run_dir` if it holds, and else `read` the open script."""
    if known := _known(script, run_dir):
        for sentence in known.supplied:
            say(sentence, err=True)
        return known
    flags = read(script)
    if (inputs := flags.inputs) is None or flags.missing:
        return flags
    # A script may test whether a secret is the name of a file.
    secrets = secrets_of_environment() | secrets_of_command(script.arguments)
    if has_secrets([*inputs.stamps], secrets):
        return flags
    # The code has the files and the imports, without the values of secrets.
    kept = replace(flags, files=(), imports=(), inputs=None)
    record = _LastRead(_digest(script, inputs), sorted(inputs.variables), [*inputs.stamps], kept)
    return replace(flags, record=msgspec.json.encode(record))


def _known(script: Script, run_dir: Path | None) -> Flags | None:
    if run_dir is None or (code := last_code(lambda: run_dir)) is None:
        return None
    with suppress(OSError, ValueError, msgspec.DecodeError):
        last = msgspec.json.decode(code.read, type=_LastRead)
        inputs = Inputs({*last.variables}, {path: stamp_of(path) for path in last.paths})
        if last.digest != _digest(script, inputs):
            return None
        # A completed run may start no ranks, which would notice what the inputs have missed.
        if (earlier := read_earlier(run_dir)) is None or not earlier.completed:
            files = tuple(code.imported.values())
            return replace(last.flags, files=files, imports=code.imports, record=code.read)
    return None


def stamp_of(path: str) -> str:
    """Return a text that changes with a file, or with the names in a path that ends in a slash."""
    code = code_archive.current()
    if code is not None and path in code.files:
        return xxh3_64_hexdigest(code.files[path])
    # Unlike `os`, this module sees the real files in a read.
    try:
        if path.endswith("/"):
            return xxh3_64_hexdigest(os.fsencode("/".join(sorted(posix.listdir(path)))))
        found = posix.stat(path)
    except (OSError, ValueError) as error:
        return type(error).__name__
    if not stat.S_ISDIR(found.st_mode):
        return f"{found.st_size} {found.st_mtime_ns}"
    with suppress(OSError):
        return f"link to {posix.readlink(path)}"
    return "folder"


def _digest(script: Script, inputs: Inputs) -> str:
    code = code_archive.current()
    everything = (
        script,
        os.fspath(Path.cwd()),
        sys.path,
        sorted(code.digests().items()) if code else (),
        libraries_digest(),
        _gpus(),
        _values(os.environ, inputs.variables),
        sorted(inputs.stamps.items()),
    )
    return hashlib.sha256(ascii(everything).encode()).hexdigest()


def _values(environment: Mapping[str, str], names: set[str]) -> list[tuple[str, object]]:
    """Return the values of these variables. Of a secret, not even a digest is stored."""
    if ALL_VARIABLES in names:
        names = {*environment}
    return [
        (name, name in environment if names_secret(name) else environment.get(name))
        for name in sorted(names - {code_archive.ARCHIVE})
    ]


def _gpus() -> tuple[int | None, list[str]]:
    """Return the number of GPUs and their models, on which Megatron's variables depend."""
    models = set()
    with suppress(OSError):
        models = {it.read_text().partition("\n")[0] for it in _GPUS.glob("*/information")}
    return count_accelerators(), sorted(models)
