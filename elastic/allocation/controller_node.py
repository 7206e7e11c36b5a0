"""What the side jobs of a node that runs a controller under Slurm have in common."""

from __future__ import annotations

from dataclasses import dataclass

from everstep.elastic.allocation.slurm_job import SlurmJob
from everstep.elastic.config.slurm import SlurmConfig
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.stored_job import Notify, is_leader
from everstep.elastic.store.port import Store


@dataclass(frozen=True, slots=True)
class ControllerNode:
    """The node whose controller is named `controller`."""

    slurm_job: SlurmJob
    run: RunSpec
    settings: SlurmConfig
    store: Store
    controller: str
    notify: Notify

    async def leads(self) -> bool:
        """Return whether that controller is the job's leader."""
        return await is_leader(self.store, self.run.job, self.controller)
