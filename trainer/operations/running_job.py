"""Follows a running job, and sends it requests, through the files in its run directory."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import typer
from msgspec.structs import replace

from everstep.elastic.faults.campaign import LACKS
from everstep.elastic.faults.injection import hand_in
from everstep.elastic.faults.parsing import fault_of
from everstep.elastic.faults.schema import Component, ComponentTarget
from everstep.elastic.launch import requests
from everstep.elastic.launch.component_faults import launcher_faults
from everstep.elastic.linux.any_user import user_name
from everstep.elastic.protocol.messages import HandedIn
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.job_stats import ENDED
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.run_dir import LOCK
from everstep.trainer.config.earlier_releases import is_of_frozen_loop, needs_migration, upgraded
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.reading.faults import check_injectable
from everstep.trainer.views.run_name import name_of
from everstep.trainer.views.status import open_run

LOOK_SECONDS = 0.1
PROGRESS_SECONDS = 10.0
TAKE_SECONDS = 90.0
"""The time allowed for the controller to accept a command's request. On NFS, a new file may take a
minute to appear."""


def config_of_run(run_dir: Path) -> RunConfig:
    """Return the settings of a run's last start. Raises ValueError."""
    settings = read_config(run_dir)
    if is_of_frozen_loop(settings):
        raise ValueError(needs_migration(f"{run_dir} has a run of the frozen loop", run_dir))
    # The store's password is not stored, and is not needed here.
    store = {**settings.get("store", {}), "user": None, "password_env": None}
    return RunConfig.model_validate({**upgraded(settings), "store": store})


class JobOver(ValueError):
    """The job has ended, in the way that `condition` says."""

    def __init__(self, run_dir: Path, condition: str) -> None:
        super().__init__(f"The job in {run_dir} is over ({condition}). Start it again first.")
        self.condition = condition


class RunningJob:
    """The job that runs in a directory. `listener` receives its new steps and journal entries.

    The constructor raises ValueError if no job is running there.
    """

    def __init__(self, run_dir: Path) -> None:
        open_run(run_dir)
        cached = CachedStats(run_dir)
        self.run_dir = run_dir
        self._reader = cached.reader
        self.config = config_of_run(run_dir)
        self.stats = cached.results
        self.listener: Listener = lambda _entry: None
        self.wait(lambda: True, 0.0)
        if self.is_over:
            raise JobOver(run_dir, self.stats.condition)

    @property
    def name(self) -> str:
        """The name under which `everstep status` shows the run."""
        return name_of(self.config, self.run_dir)

    @property
    def is_over(self) -> bool:
        """Whether the job has ended."""
        return self.stats.condition in ENDED

    @property
    def step(self) -> int:
        """The number of the step that the job is computing."""
        return self.stats.reached + 1

    @property
    def step_name(self) -> str:
        """That step as the job's own log names it, such as "iteration 21"."""
        return f"iteration {self.step + 1}"

    def require_steps(self, command: str) -> None:
        """Raise ValueError if everstep does not see the steps that `command` would wait for."""
        if not self.stats.sees_steps:
            raise ValueError(
                f"`everstep {command}` needs to see the job's steps. {self.stats.protection}"
            )

    def wait(self, happened: Callable[[], object], seconds: float) -> bool:
        """Follow the job until `happened` is true. Return False on a timeout or if the job ends."""
        until = time.monotonic() + seconds
        while True:
            for batch in self._reader.batches():
                self.stats.add_batch(batch, float("inf"))
                self.listener(batch[-1] if isinstance(batch, list) else batch)
            if (has := bool(happened())) or self.is_over or time.monotonic() > until:
                return has
            time.sleep(LOOK_SECONDS)

    def has(self) -> set[str]:
        """Return which prerequisites for injecting faults this job meets, such as a second node.

        `elastic.faults.campaign.LACKS` lists the prerequisites.
        """
        config = self.config
        parallel = config.parallel
        # A NaN spreads to all GPUs of its replica.
        is_alone = parallel.tensor * parallel.pipeline * config.megatron.replicas_together == 1
        is_launched = config.store.kind == "etcd" and (self.run_dir / LOCK).exists()
        has_store = is_launched and not config.store.endpoints
        conditions = {
            "nodes": bool(self.dispensable_nodes()),
            "reruns": is_alone and not config.megatron.modules,
            "saves": config.checkpoint.is_on,
            "processes": is_launched,
            "store": has_store,
            "network": has_store and config.faults.partitions,
        }
        return {name for name, holds in conditions.items() if holds}

    def dispensable_nodes(self) -> list[int]:
        """Return the active nodes if there are several, as each one's snapshots have a copy."""
        members = filter(None, self.stats.members.values())
        nodes = sorted({int(member[4:].partition("/")[0]) for member in members})
        return nodes if len(nodes) > 1 else []

    def inject(self, entry: Mapping[str, Any]) -> int:
        """Send the job a fault in the format of a faults file, and return its number once accepted.

        Raises ValueError if the fault cannot fire in this job, and OSError.
        """
        fault = fault_of(1, dict(entry))
        check_injectable([fault], self.config)
        for name, step in (
            ("--at-step", fault.at_step),
            ("--heal-at-step", fault.heal_at_step or None),
        ):
            if step is not None and step <= self.step:
                raise ValueError(
                    f"{name} {step}: The job is already in {self.step_name}. "
                    f"Give a number above {self.step}."
                )
        needs = "store" if fault.target == ComponentTarget(Component.STORE) else "processes"
        needs = "network" if fault.kind == "partition" else needs
        if launcher_faults([fault]) and needs not in self.has():
            raise ValueError(
                f"This fault {LACKS[needs]}. In other jobs, send the process a signal yourself."
            )
        waits = hand_in(self.run_dir, fault)
        self._await_leader(waits, "fault")
        return int(waits.stem)

    def request(self, request: HandedIn) -> None:
        """Send the job a command's request through its run directory.

        Raises ValueError if no controller accepts the request, and OSError.
        """
        named = replace(request, user=user_name())
        self._await_leader(requests.hand_in(self.run_dir, named), "request")

    def _await_leader(self, waits: Path, what: str) -> None:
        began = time.monotonic()
        try:
            while not self.wait(lambda: not waits.exists(), min(TAKE_SECONDS, PROGRESS_SECONDS)):
                problem = f"No controller has accepted the {what}"
                if self.is_over or (waited := time.monotonic() - began) > TAKE_SECONDS:
                    raise ValueError(f"{problem}. See `everstep status {self.run_dir}`.")
                typer.echo(f"{problem} after {waited:.0f} s. The job may have stopped.", err=True)
        finally:
            waits.unlink(missing_ok=True)
