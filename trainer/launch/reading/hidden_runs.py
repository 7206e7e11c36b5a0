"""Finds the runs in a --save that only the script knows, for a start that cannot read it."""

from __future__ import annotations

import glob
import os
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path

from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.run_files.earlier_run import read_config
from everstep.trainer.config.script import Script, job_name
from everstep.trainer.launch.reading.first_save import given_save, run_dir_for, save_of_bridge


def named_save(script: Script) -> str:
    """Return the --save or checkpoint.save on the command line, or ""."""
    return given_save(script) or save_of_bridge(script)


def leave_pointer(script: Script, save: str) -> None:
    """Note a command's --save in ./runs if possible, unless its command line gives it."""
    if path_of(save).is_absolute() and Path(save) != Path(named_save(script)):
        with suppress(OSError):
            Path("runs").mkdir(exist_ok=True)
            _pointer(script).write_bytes(os.fsencode(save))


def pointed_save(script: Script) -> str:
    """Return the --save of this command's last start if that has a run, or else ""."""
    save = _target(_pointer(script))
    return save if save and read_config(run_dir_for(save)) else ""


def has_similar_run(script: Script) -> bool:
    """Return whether a run nearby was given the same --save or, without one, the same script."""
    save = named_save(script)
    # The script may add to the name. Earlier releases left no pointer, so search a few levels.
    patterns = (f"{glob.escape(save)}*/{'*/' * depth}run" for depth in range(4 if save else 3))
    pointed = (run_dir_for(_target(it)) for it in Path("runs").glob(f".{job_name(script)}-*.save"))
    for run_dir in chain(pointed, map(Path, chain.from_iterable(map(glob.iglob, patterns)))):
        earlier = read_config(run_dir).get("script", {})
        before = replace(script, arguments=tuple(earlier.get("arguments", ())))
        if named_save(before) == save and (save or earlier.get("path") == script.path):
            return True
    return False


def _pointer(script: Script) -> Path:
    command = os.fsencode("\0".join((script.path, *script.arguments)))
    return Path("runs", f".{job_name(script)}-{xxh3_64_hexdigest(command)}.save")


def _target(pointer: Path) -> str:
    with suppress(OSError):
        return os.fsdecode(pointer.read_bytes())
    return ""
