"""`everstep status` and `everstep stop` work on the store of a job that an earlier release runs.

`store.json` has the keys of a job that trains after the kill of a rank, and `plans.json` only the
plans of one. This version cannot decode those plans.
"""

import asyncio
import base64
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from everstep.elastic.launch.stored_job import end_job, latest_stop_request
from everstep.elastic.launch.stored_status import OTHER_RELEASE, stored_status
from everstep.elastic.protocol.keys import agent_key, decode, encode, key_of
from everstep.elastic.protocol.messages import Quiesce
from everstep.elastic.store.memory import MemoryStore
from everstep.health.events import DeviceId

HERE = Path(__file__).parent
RUNNING_JOB = HERE / "5db56e1/store.json"


async def store_of(file, *messages):
    store = MemoryStore()
    for key, value in json.loads(file.read_text()).items():
        await store.put(key, base64.b64decode(value))
    for message in messages:
        await store.put(key_of("job", message), encode(message))
    return store


def status_of(file, *messages, now=0.0):
    async def read():
        return await stored_status(await store_of(file, *messages), "job", now)

    return asyncio.run(read())


def test_status_shows_the_progress_and_says_why_it_lacks_the_layout():
    status = status_of(RUNNING_JOB)
    assert (status.condition, status.reason, status.generation) == ("stepping", OTHER_RELEASE, 2)
    assert status.step > 4 and len(status.incidents) == 1
    assert status.degrees == status.spares == ()


def test_status_does_not_say_that_a_job_with_an_absent_gpu_has_all():
    key = agent_key("job", 0)
    node = decode("job", key, base64.b64decode(json.loads(RUNNING_JOB.read_text())[key]))
    assert status_of(RUNNING_JOB, replace(node, absent=(DeviceId(0, 7),))).condition == "degraded"


def test_status_shows_a_recovery_and_a_job_that_has_fallen_silent():
    stopping = Quiesce(3, True, (), "a failure", in_place=True)
    assert status_of(RUNNING_JOB, stopping).condition == "recovering"
    an_hour_later = status_of(RUNNING_JOB).last_commit_at + 3600
    assert status_of(RUNNING_JOB, now=an_hour_later).condition == "silent"


@pytest.mark.parametrize("file", sorted(HERE.glob("*/plans.json")), ids=lambda it: it.parent.name)
def test_status_counts_the_plans_of_older_releases(file):
    assert status_of(file).generation == 2


def test_stop_leaves_its_request_for_the_leader():
    async def stop():
        store = await store_of(RUNNING_JOB)
        await end_job(store, "job", 1.0, print, wait=False, save=True)
        return await latest_stop_request(store, "job")

    request = asyncio.run(stop())
    assert request.save and request.by_user
