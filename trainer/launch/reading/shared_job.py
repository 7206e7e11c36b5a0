"""Completes a short job file for the processes of a job that share an etcd.

Only agents read the script, because importing it may need a GPU's driver. The first agent stores
the job's settings as it joins (`elastic.launch.same_job`). Controllers, later agents and commands
such as `everstep status` take them from the store.
"""

from __future__ import annotations

import asyncio
import json
import os
import time
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.launch.agreed_settings import agreed
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.launch.protocol_version import join_protocol
from everstep.elastic.launch.refusals import describe_refusals, read_refusals
from everstep.elastic.launch.stored_job import NoJob, Notify, read_agents
from everstep.elastic.protocol.keys import settings_key
from everstep.elastic.run_files.not_started import note_not_started
from everstep.elastic.store.open import open_store
from everstep.elastic.store.port import Store, StoreUnavailable
from everstep.health.lost_pods import LostPods
from everstep.health.node_signals import Unreachable
from everstep.trainer.config.derived_settings import with_earlier_correction
from everstep.trainer.config.file import ConfigError
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.short_job import ShortJob
from everstep.trainer.config.worker_settings import for_workers
from everstep.trainer.launch.reading.earlier_corrections import settings_that_hold
from everstep.trainer.launch.reading.job_code import STORE_SECONDS
from everstep.trainer.launch.reading.script_command import read_short_job

LOOK_SECONDS: Final = 0.5
EXPLAIN_SECONDS: Final = 15.0
"""The interval at which a waiting controller asks why no agent has started."""


def for_agent(short: ShortJob, run_dir: Path) -> RunConfig:
    """Return the running job's settings if the file agrees with them, and else read the script."""
    # A problem with the store recurs when the agent joins, and is reported then.
    with suppress(OSError, StoreUnavailable, ConfigError):
        if stored := asyncio.run(asyncio.wait_for(_ask(short), STORE_SECONDS)):
            config = short.completed_by(stored)
            if agreed(for_workers(config, run_dir).model_dump(mode="json")) == agreed(stored):
                return config
    config = read_short_job(short, run_dir, has_other_nodes=True)
    return with_earlier_correction(config, settings_that_hold(run_dir))


def for_controller(short: ShortJob, run_dir: Path, notify: Notify) -> RunConfig:
    """Wait until an agent has read the script, and return the job's settings.

    Meanwhile, the output, the metrics and `run_dir` say what keeps the agents from starting.
    """
    from everstep.elastic.launch.metrics import WaitingPage
    from everstep.elastic.launch.serve import reached

    page = WaitingPage(
        f"Waiting for the first agent to read {short.script.path}. If this takes long, check that "
        "the agents have started, and look for errors in their output."
    )

    def show(problem: str) -> None:
        if not problem:
            # The note may be from an earlier start.
            note_not_started(run_dir, "")
        elif problem != page.problem:
            note_not_started(run_dir, problem)
            notify(problem)
        page.problem = problem

    async def wait() -> dict[str, Any]:
        async with reached(short.store, Path(os.devnull), notify) as store:
            await join_protocol(store, short.job)
            if not (stored := await _stored(store, short.job)):
                notify(page.why)
            explained_at = time.monotonic()
            lost = LostPods()
            while not stored:
                await asyncio.sleep(LOOK_SECONDS)
                with suppress(StoreUnavailable, Unreachable):
                    stored = await _stored(store, short.job)
                    if not stored and time.monotonic() > explained_at + EXPLAIN_SECONDS:
                        explained_at = time.monotonic()
                        show(await _why_no_agent(store, short.job, lost))
            show("")
            return stored

    with page.served(short.metrics):
        stored = asyncio.run(wait())
    # A job that has lost its hooks has also dropped those of the file's settings that need them.
    is_corrected = stored["megatron"].get("facts_from", "read") != "read"
    return short.as_running(stored) if is_corrected else short.completed_by(stored)


async def _why_no_agent(store: Store, job: str, lost: LostPods) -> str:
    """Return the agents' own error, or else Kubernetes' explanation, or "". Deletes lost pods."""
    if refusals := await read_refusals(store, job):
        return describe_refusals(refusals)
    pods = AgentPods.find(KubernetesConfig(), os.environ)
    if pods is None or find_spec("kubernetes") is None:
        return ""
    # Only a leader may create fallback pods.
    check = AgentPods(pods.namespace, pods.selector).check
    agents = await read_agents(store, job)
    troubles = (await asyncio.to_thread(check, agents, lost, time.monotonic())).troubles
    if not troubles:
        return ""
    return f"The pod of node{min(troubles)} does not run: {troubles[min(troubles)]}"


def for_command(short: ShortJob) -> RunConfig:
    """Return the running job's settings. Raises NoJob, or an error of the store."""
    if not short.store.endpoints:
        raise NoJob(f"{short.source} has no store.endpoints, so its job cannot be found in etcd.")
    if stored := asyncio.run(_ask(short)):
        return short.as_running(stored)
    raise NoJob(
        f"The store has no job {short.job}. Either it was stopped, or no agent has read "
        f"{short.script.path} yet. Check that the agents have started, and look at their output."
    )


async def _ask(short: ShortJob) -> dict[str, Any]:
    async with open_store(short.store, Path(os.devnull)) as store:
        return await _stored(store, short.job)


async def _stored(store: Store, job: str) -> dict[str, Any]:
    payload = await store.get(settings_key(job))
    return dict(json.loads(payload)) if payload else {}
