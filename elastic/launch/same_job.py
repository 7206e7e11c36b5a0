"""Checks that all processes of a multi-node job have the same settings, code and directories.

The processes compare through the store. The first process writes its values, and a process with
different values is rejected. For a directory, the value is the name of a marker file that the first
process created there (`elastic.checkpoint.owner`).
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from uuid import uuid4

from everstep.elastic.checkpoint.owner import Owner
from everstep.elastic.config.differences import differing
from everstep.elastic.launch.agreed_settings import agreed_in, describe_differences
from everstep.elastic.launch.code import code_key
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.stored_job import Notify, OtherJob
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.keys import file_key, folder_key, settings_key, stop_key
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.elastic.store.job_address import runs_at
from everstep.elastic.store.port import AlreadyExists, Store

IF_WRONG = "If the process that started first is the wrong one, end the job with `everstep stop`"
LOCATION = "checkpoint.location"


async def check_settings(store: Store, run: RunSpec) -> None:
    """Raise OtherJob, listing the differences, if this process's settings are not the job's."""
    theirs = agreed_in(await _first(store, settings_key(run.job), run.payload))
    mine = agreed_in(run.payload)
    if any(differing(theirs, mine)):
        lines = describe_differences("the job", theirs, "this process", mine)
        raise OtherJob(
            f"Job {run.job} is running with a different configuration than this process. Start "
            "all processes with the same flags and settings, or give this job another name. "
            f"{IF_WRONG}.\n  " + "\n  ".join(lines)
        )
    if run.file:
        await _first(store, file_key(run.job), run.file.decode())


async def check_code(store: Store, run: RunSpec, *, with_files: bool) -> None:
    """Check that this process has the same user code as the rest of the job.

    Raises OtherJob with the files that differ. The job's first process archives the code in its run
    directory, for processes that join later. A process that writes the run's files (`with_files`)
    archives it too, because its run directory may be a different one.
    """
    if run.code is None or not run.code.archive:
        return
    key = code_key(run.job)
    mine = run.code.digests
    is_first = await store.get(key) is None
    theirs = json.loads(await _first(store, key, json.dumps(mine)))
    # A module on only one side was either generated there, or its importer differs too.
    if names := [name for name in mine if theirs.get(name, mine[name]) != mine[name]]:
        raise OtherJob(
            f"Job {run.job} is running different code than {socket.gethostname()} has, in "
            f"{', '.join(few(names))}. Restore what the job started with, or give this process the "
            f"controllers' --run-dir, where {CODE_FILE} has that code. To train with the new code, "
            "end the job with `everstep stop --save` and start it again."
        )
    if (is_first or with_files) and not run.is_launched:
        with suppress(OSError):  # Without the archive, later processes need unchanged files.
            await in_thread(run.code.save, run.run_dir)


async def check_folders(store: Store, run: RunSpec, *, with_files: bool) -> list[Owner]:
    """Check that this process sees the same shared directories as the rest of the job.

    The directories are checkpoint.location and, if `with_files`, the run directory. Returns an
    `Owner` for each, or an empty list if the job is over or a launcher manages the directories.
    Raises OtherJob if a directory differs.
    """
    if run.is_launched or await store.get(stop_key(run.job)) is not None:
        return []
    folders = {LOCATION: run.checkpoint.location} if run.checkpoint.is_on else {}
    if with_files and str(run.run_dir.absolute()) not in folders.values():
        folders["--run-dir"] = str(run.run_dir.absolute())
    owners = []
    host = socket.gethostname()
    for setting, folder in folders.items():
        key = folder_key(run.job, setting)
        mine = Owner(folder, f"{run.job}-{uuid4().hex[:12]}", f"job {run.job}")
        # Only the first process writes a marker file, not each of thousands of agents.
        is_first = await store.get(key) is None
        if is_first and not await in_thread(mine.write):
            continue
        name, first = (await _first(store, key, f"{mine.name} {host}")).split(" ", 1)
        if is_first and name != mine.name:
            await in_thread(mine.remove)
        address = run.address.marked(key, f"{name} {first}").line if run.address else None
        owners.append(replace(mine, name=name, address=address))
        if await in_thread(owners[-1].is_missing):
            raise OtherJob(
                f"{setting}: This process does not see the directory that job {run.job} uses on "
                f"{first}. The file {owners[-1].path} is missing on {host}. Mount the shared "
                "directory here. If it is the right directory and was emptied, create that file. "
                f"{IF_WRONG}."
            )
    return owners


@asynccontextmanager
async def owned(owners: list[Owner], notify: Notify) -> AsyncIterator[None]:
    """Keep other jobs out of the directories during the block. Raises FolderTaken."""
    await asyncio.gather(*(in_thread(owner.claim, notify, runs_at) for owner in owners))
    with ExitStack() as held:
        for owner in owners:
            held.enter_context(owner.renewed())
        yield


async def _first(store: Store, key: str, mine: str) -> str:
    """Write the value `mine` to the store unless `key` exists, and return the stored value."""
    with suppress(AlreadyExists):
        await store.create(key, mine.encode())
    return (await store.get(key) or mine.encode()).decode()
