"""All processes of a job on many hosts must have the same settings, code and folders.

These are compared through the store: the first process writes what it has, and one that has
something else does not take part. For a folder that is the name of a file which it has put there
(`elastic.checkpoint.owner`).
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
from everstep.elastic.launch.code import code_key
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.stored_job import Notify, OtherJob
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.keys import folder_key, key_of, settings_key
from everstep.elastic.protocol.messages import Stop
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.elastic.store.port import AlreadyExists, Store

IF_WRONG = "If the process that came first is the wrong one, end the job with everstep stop"
LOCATION = "checkpoint.location"


async def check_settings(store: Store, run: RunSpec) -> None:
    """Raises OtherJob, with each setting that differs."""
    theirs = await _first(store, settings_key(run.job), run.payload)
    lines = []
    for name, (there, here) in differing(json.loads(theirs), json.loads(run.payload)):
        lines.append(f"  {name.removeprefix('config.')}: the job has {there}, this process {here}")
        if name.endswith(LOCATION):
            lines.append(
                "  (a relative one is below --run-dir; make it absolute to keep logs apart)"
            )
    if lines:
        raise OtherJob(
            f"job {run.job} runs with another configuration or other data than this process has; "
            "start all of them with the same file and the same data, or give this job another "
            f"name. {IF_WRONG}.\n" + "\n".join(lines)
        )


async def check_code(store: Store, run: RunSpec, *, with_files: bool) -> None:
    """Raises OtherJob, with the files of the user's code that differ from the job's.

    The first process saves the job's code for those that join later, and so does one that has the
    run's files (`with_files`), because the first one may have a directory of its own.
    """
    if run.code is None:
        return
    key, mine = code_key(run.job), run.code.digests
    is_first = await store.get(key) is None
    theirs = json.loads(await _first(store, key, json.dumps(mine)))
    # A module that only one side has was generated there, or the file that imports it differs too.
    if names := [name for name in mine if theirs.get(name, mine[name]) != mine[name]]:
        raise OtherJob(
            f"job {run.job} runs other code than {socket.gethostname()} has, in "
            f"{', '.join(few(names))}. Restore what the job started with, or give this process the "
            f"controllers' --run-dir, whose {CODE_FILE} has it. To train with the new code, end "
            "the job with everstep stop --save and start it again"
        )
    if (is_first or with_files) and not run.is_launched:
        with suppress(OSError):  # Without it, a process that joins later needs unchanged files.
            await asyncio.to_thread(run.code.save, run.run_dir)


async def check_folders(store: Store, run: RunSpec, *, with_files: bool) -> list[Owner]:
    """The job as the owner of its location and, `with_files`, of its directory; of nothing if it is
    over, or a launcher sees to that. Raises OtherJob where this process sees other folders."""
    if run.is_launched or await store.get(key_of(run.job, Stop("", ""))) is not None:
        return []
    folders = {LOCATION: run.checkpoint.location} if run.checkpoint.is_on else {}
    if with_files and str(run.run_dir.absolute()) not in folders.values():
        folders["--run-dir"] = str(run.run_dir.absolute())
    owners, host = [], socket.gethostname()
    for setting, folder in folders.items():
        key = folder_key(run.job, setting)
        mine = Owner(folder, f"{run.job}-{uuid4().hex[:12]}", f"job {run.job}")
        # Not by each of thousands of agents.
        is_first = await store.get(key) is None
        if is_first and not await asyncio.to_thread(mine.write):
            continue
        name, first = (await _first(store, key, f"{mine.name} {host}")).split(" ", 1)
        if is_first and name != mine.name:
            await asyncio.to_thread(mine.remove)
        owners.append(replace(mine, name=name))
        if await asyncio.to_thread(owners[-1].is_missing):
            raise OtherJob(
                f"{setting}: this process does not see the folder that job {run.job} has on "
                f"{first}: {owners[-1].path} is missing on {host}. Mount the shared folder here; "
                f"if it is the right one and was emptied, make that file. {IF_WRONG}"
            )
    return owners


@asynccontextmanager
async def owned(owners: list[Owner], notify: Notify) -> AsyncIterator[None]:
    """Keep other jobs out of the folders within the block. Raises FolderTaken."""
    await asyncio.gather(*(asyncio.to_thread(each.claim, notify) for each in owners))
    with ExitStack() as held:
        for each in owners:
            held.enter_context(each.renewed())
        yield


async def _first(store: Store, key: str, mine: str) -> str:
    """What the first process wrote."""
    with suppress(AlreadyExists):
        await store.create(key, mine.encode())
    return (await store.get(key) or mine.encode()).decode()
