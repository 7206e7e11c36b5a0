"""Brings a job on Kubernetes to a new job file and image, after the chart has been applied.

The file's changes become an update. Only if that succeeds does a new image save the job and replace
its pods. The store has the last file that was applied, so an upgrade that is interrupted or
repeated continues where it was, and one that leaves the flags alone keeps a manual update.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from uuid import uuid4

import typer

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.launch.job_end import wait_until_over
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.launch.protocol_version import check_protocol
from everstep.elastic.launch.serve import reached
from everstep.elastic.launch.stored_job import (
    NoJob,
    StoredJob,
    end_job,
    read_job,
    read_settled_job,
    request_stop,
)
from everstep.elastic.linux.any_user import user_name
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.keys import (
    applied_file_key,
    file_key,
    job_prefix,
    leader_key,
    node_of_agent,
    protocol_key,
)
from everstep.elastic.protocol.messages import PROTOCOL, StopRequested
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.store.port import AlreadyExists, Store
from everstep.health.pod_signals import node_of_pod
from everstep.health.probes.kubernetes import list_pods, pod_images, replace_pods
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.reading.job_file import JobFile
from everstep.trainer.launch.reading.update_file import update_of
from everstep.trainer.operations.running_job import RunningJob
from everstep.trainer.operations.update import update_job

ROLLOUT_SECONDS: Final = 180
"""The time that an upgrade waits for Kubernetes to replace the controllers."""


@dataclass(frozen=True, slots=True)
class Upgrade:
    """An upgrade to `file` and `image`. `controllers` and `agents` select the pods by label.

    Without a selector, those pods are left alone.
    """

    file: JobFile
    run_dir: Path
    image: str
    namespace: str
    controllers: str | None
    agents: str | None
    checksum: str | None = None
    """Identifies rendered manifests, which tools such as Argo CD apply again and again."""
    is_script_mounted: bool = False

    async def run(self) -> ExitCode:
        """Carry out the upgrade. Raises ValueError, OSError, Unanswered and Unreachable."""
        # `everstep stop` empties the store, and the run directory may not exist yet.
        record = self.run_dir.with_name(f".{self.run_dir.name}.manifests")
        if record.exists() and record.read_text() == self.checksum:
            return await self._apply(may_start=False)
        record.unlink(missing_ok=True)
        code = await self._apply(may_start=True)
        if self.checksum and code == ExitCode.COMPLETED:
            record.parent.mkdir(parents=True, exist_ok=True)
            record.write_text(self.checksum)
        return code

    async def _apply(self, *, may_start: bool) -> ExitCode:
        name = self.file.job
        async with reached(self.file.store, Path(os.devnull), typer.echo) as store:
            try:
                stored = await read_settled_job(store, name)
            except NoJob:
                self._check_same_job()
                stored = StoredJob(name)
            is_up = stored.has_agents and stored.stop is None
            if is_up and (await store.get_prefix(f"{job_prefix(name)}plan/")).values:
                return await self._change(store)
            if not may_start:
                typer.echo(
                    f"The manifests are unchanged, so job {name} is left as it is. To start a "
                    "stopped job, delete the pods of its controllers and agents."
                )
                return ExitCode.COMPLETED
            started = await store.get(file_key(name))
            is_current = started and not self.file.changes_since(started)
            if is_up and is_current and not self._has_old_image(self.agents):
                typer.echo(f"Job {name} is already starting with these settings.")
                if self.controllers and not stored.may_be_led:
                    replace_pods(self.namespace, self.controllers)
            else:
                self.file.loaded()
                typer.echo(f"Job {name} is not training, so its next start has the new settings.")
                await self._restart(store)
            return ExitCode.COMPLETED

    async def _change(self, store: Store) -> ExitCode:
        """Upgrade a job that is training."""
        file = self.file
        name = self.file.job
        await check_protocol(store, name)
        await self._await_controllers(store)
        job = await asyncio.to_thread(RunningJob, self.run_dir)
        before = await store.get(applied_file_key(name)) or await store.get(file_key(name))
        has_new_image = self._has_old_image(self.agents)
        stored, _ = await read_job(store, name)
        problem = self._image_problem(job, stored) if has_new_image else None
        request = self._request(job, before, problem)
        if request is not None:
            code = await asyncio.to_thread(update_job, job, request)
            if code or request.problem:
                typer.echo(
                    "The upgrade was not applied. Correct the values or run `helm rollback`, "
                    "because the job would use them at its next start.",
                    err=True,
                )
                return code or ExitCode.REFUSED
            await store.put(applied_file_key(name), file.shared)
        if has_new_image:
            typer.echo(f"Job {name} saves a checkpoint, and restarts with the image {self.image}.")
            reason = f"the image changes to {self.image}"
            saving = StopRequested(reason, save=True, by_user=True, user=user_name())
            await request_stop(store, name, saving)
            stop = await wait_until_over(store, name)
            await self._restart(store)
            if stop.outcome not in ("saved", "completed"):
                typer.echo(
                    f"The job did not end with a save ({stop.reason}). It restarts with the new "
                    "image, but may repeat the steps since its previous checkpoint.",
                    err=True,
                )
                return ExitCode.FAILED
        elif request is None:
            typer.echo(f"Job {name} already has these settings.")
        return ExitCode.COMPLETED

    def _request(
        self, job: RunningJob, before: bytes | None, image_problem: str | None
    ) -> UpdateRequested | None:
        """Return the update since the file `before`, or a refusal for the job to record."""
        id = uuid4().hex[:8]
        file = self.file
        try:
            if before is None:
                raise file.needs_stop("The job was started without the chart's upgradeHook")
            if image_problem:
                raise file.needs_stop(image_problem)
            # An update without changes clears the last refusal from the status.
            if (changes := file.changes_since(before)) or job.stats.update_problem:
                return update_of(id, file, changes, job.config)
        except ValueError as error:
            return UpdateRequested(id, is_dry_run=True, problem=str(error))
        return None

    async def _await_controllers(self, store: Store) -> None:
        """Let the controllers' rollout end, since a change of leader can revert an update."""
        if self.controllers is None:
            return
        for _ in range(ROLLOUT_SECONDS):
            leader = (await store.get(leader_key(self.file.job)) or b"").decode()
            if pod_images(self.namespace, self.controllers).get(leader) == self.image:
                return
            await asyncio.sleep(1.0)

    def _image_problem(self, job: RunningJob, stored: StoredJob) -> str | None:
        """Return why the job must not restart with the new image, in which this process runs."""
        if not job.config.checkpoint.is_on:
            return "A new image needs a restart, but the job saves no checkpoints"
        if failed := job.stats.saves.failed:
            return f"A new image needs a checkpoint, but the last save failed ({failed.reason})"
        path = Path(self.file.settings.get("script", {}).get("path") or "")
        if not self.is_script_mounted and path.is_absolute() and not path.exists():
            return f"The image {self.image} has no {path}"
        if missing := self._missing_nodes(job, stored):
            return (
                "A new image needs a restart, which would leave the job idle until "
                f"cluster.start_timeout_seconds has passed, waiting for {', '.join(few(missing))}"
            )
        pods = AgentPods.find(job.config.kubernetes, os.environ) if job.stats.lost else None
        if pods and pods.gpu_resource and not pods.min_gpus:
            return (
                "A new image needs new pods, which without minGpusPerNode do not fit on a node "
                f"that has lost a GPU ({', '.join(few(job.stats.lost))})"
            )
        return None

    def _missing_nodes(self, job: RunningJob, stored: StoredJob) -> list[str]:
        """Describe the nodes whose new pods would probably find no machine."""
        present = {node_of_agent(self.file.job, key) for key in stored.holders}
        # A pod that crashes or cannot pull its image has a machine, and this image may repair it.
        for pod in list_pods(self.namespace, self.agents) if self.agents else ():
            if any(each.state.waiting for each in pod.status.container_statuses):
                present.add(node_of_pod(pod))
        nodes = range(job.config.cluster.nodes)
        return [f"node{node} (no agent)" for node in nodes if node not in present]

    def _has_old_image(self, pods: str | None) -> bool:
        return bool(pods and set(pod_images(self.namespace, pods).values()) - {self.image})

    def _check_same_job(self) -> None:
        """Raise ValueError if the job is still running under another name or in another store."""
        try:
            RunningJob(self.run_dir)
        except (ValueError, OSError):
            return
        old = read_config(self.run_dir)
        new = self.file.store
        was = old["job"], old["store"].get("prefix"), tuple(old["store"]["endpoints"])
        if was != (self.file.job, new.prefix, new.endpoints):
            raise ValueError(
                f"The running job {old['job']} cannot change its name or its etcd. Run `helm "
                "rollback`, and stop the job before you upgrade again."
            )

    async def _restart(self, store: Store) -> None:
        with suppress(NoJob):
            await end_job(store, self.file.job, HealthConfig().lease_seconds, typer.echo)
        if self.controllers is None:
            typer.echo("Delete the pods of the controllers and agents to start the job.")
            return
        # An unfinished rollout starts another controller of the old image, which must not be first.
        with suppress(AlreadyExists):
            await store.create(protocol_key(self.file.job), b"%d" % PROTOCOL)
        replace_pods(self.namespace, self.controllers)
        if self.agents is None:
            typer.echo(
                "Only the controllers were replaced. If the agents' Job or JobSet has ended, "
                "delete it and upgrade again, because Kubernetes never restarts it."
            )
            return
        replace_pods(self.namespace, self.agents)
        typer.echo(f"New pods are starting. Follow them with `everstep status {self.run_dir}`.")
