"""Chooses the frozen copy (snapshot) of the user's code that a launcher, controller or agent uses.

A process that starts a job takes a snapshot of the files. A process that joins a running job, such
as a restarted pod, uses the job's snapshot from the run directory. If it cannot, it takes its own
snapshot, and `elastic.launch.same_job` rejects it unless the imported files are the same.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from everstep.elastic.launch.code import Code, stored_digests
from everstep.elastic.linux.file_systems import raising_only_outages
from everstep.elastic.planning.explain import few
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.elastic.store.open import open_store
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.script import code_archive, user_files

STORE_SECONDS = 10.0
"""The time that a process waits for the key-value store to tell whether its job is already running.
"""


def open_script(script: Script) -> None:
    """Take a snapshot of a script's source code before it first runs. Raises InputRefused."""
    if not _has(code_archive.absolute(script.path)):
        code_archive.release()
        # An unreadable script is reported when it is run.
        with raising_only_outages():
            code_archive.hold(user_files.of_script(script.path, script.module))
    if not code_archive.exists(script.path):
        raise InputRefused(f"{script.path} is not a file. Give the path of a Python script.")


def final_code(
    files: Iterable[str],
    search_path: Sequence[str],
    imports: Sequence[code_archive.Import] = (),
    start: code_archive.Start | None = None,
    read: bytes = b"",
) -> Code | None:
    """Add the imported modules to the snapshot of the user's code, and return the job's `Code`.

    Returns None if the job has no user code. `files` are the modules that the code imported in its
    test run, `search_path` was its `sys.path`, and `imports` are those that may be preloaded.
    """
    if (kept := code_archive.current()) is None:
        return None
    if not kept.is_complete:
        kept = user_files.completed(kept, files, search_path, imports)
        kept = replace(kept, start=start or kept.start, read=read)
    kept = kept.with_values_of(imports)
    path = code_archive.hold(kept)
    stored = kept.storable()
    return Code(kept.digests(), path, kept.readers, b"" if stored == kept else stored.archive())


def join_allocation(run_dir: Path) -> None:
    """Use the code snapshot of the Slurm or torchrun job that is running in `run_dir`."""
    with raising_only_outages():
        if not _has_complete_snapshot():
            _use(code_archive.read_archive(run_dir / CODE_FILE), run_dir)


def join_stored_job(config: RunConfig, run_dir: Path) -> None:
    """Use the copy of the user's code in `run_dir`, if it matches the running job's code.

    The running job's file digests come from the key-value store.
    """
    with raising_only_outages():
        if not _has_complete_snapshot():
            saved = code_archive.read_archive(run_dir / CODE_FILE)
            if saved.digests() == _running_digests(config):
                _use(saved, run_dir)


def unread_code(config: RunConfig) -> Code | None:
    """Return the `Code` for a controller, which must not run the script and may not even have it.

    Until an agent has joined, the digests cover only the imports that the source code shows.
    """
    if _has_complete_snapshot():
        return final_code((), ())
    digests = _running_digests(config)
    if digests is None:
        script = config.script.called
        with suppress(OSError):
            digests = user_files.of_script(script.path, script.module).digests()
    return Code(digests, archive="") if digests else None


def _running_digests(config: RunConfig) -> Mapping[str, str] | None:
    async def ask() -> Mapping[str, str] | None:
        async with asyncio.timeout(STORE_SECONDS), open_store(config.store, Path(os.devnull)) as at:
            return await stored_digests(at, config.job)

    # A problem with the store recurs when the process joins, and is reported then.
    with suppress(OSError, ValueError, StoreUnavailable, StoreRefused):
        return asyncio.run(ask())
    return None


def _has(entry: str) -> bool:
    kept = code_archive.current()
    return kept is not None and kept.entry == entry


def _has_complete_snapshot() -> bool:
    """Return whether this process already has a frozen copy of all of the user's source files.

    The copy may have been inherited from the parent process.
    """
    kept = code_archive.current()
    return kept is not None and kept.is_complete


def _use(saved: code_archive.CodeSnapshot, run_dir: Path) -> None:
    code_archive.hold(saved)
    if edited := [
        name for name, path in saved.imported.items() if _read(path) != saved.files[path]
    ]:
        say(
            f"{', '.join(few(edited))} changed after the job started. This process runs the job's "
            f"original code, from {run_dir / CODE_FILE}.",
            err=True,
        )


def _read(path: str) -> bytes | None:
    with suppress(OSError):
        return Path(path).read_bytes()
    return None
