"""The configuration of a run.

`trainer.config.file` reads a YAML file and validates it into a frozen `RunConfig`, whose fields are
in `trainer.config.sections`. `trainer.config.checks` checks the settings against each other.
Nothing checks them again later, because a `RunConfig` is always consistent.
"""

from __future__ import annotations

from typing import Any, Self

from pydantic import model_validator

from everstep.trainer.config.checks import problems_of
from everstep.trainer.config.sections import RunSettings


class RunConfig(RunSettings):
    """The complete configuration of a run. Every instance has passed all consistency checks."""

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        self._fill_cluster()
        if not self.on_megatron_loop:
            self._fill_sdc()
        if problems := problems_of(self):
            raise ValueError("\n".join(problems))
        return self

    def _fill_cluster(self) -> None:
        """Derive cluster.devices_per_node or parallel.replicas, whichever is omitted."""
        cluster = self.cluster
        parallel = self.parallel
        slots = parallel.tensor * parallel.pipeline
        if "devices_per_node" not in cluster.model_fields_set:
            per_node, rest = divmod(parallel.devices + cluster.spare_devices, cluster.nodes)
            if not rest:
                cluster = cluster.model_copy(update={"devices_per_node": per_node})
        elif "replicas" not in parallel.model_fields_set:
            replicas, rest = divmod(cluster.devices - cluster.spare_devices, slots)
            if replicas > 0 and not rest:
                parallel = parallel.model_copy(update={"replicas": replicas})
        self.__dict__.update(cluster=cluster, parallel=parallel)

    def _fill_sdc(self) -> None:
        """Adjust the SDC detection defaults for a job with one replica or no checkpoints."""
        update: dict[str, Any] = {}
        if self.parallel.replicas == 1:
            update["every_steps"] = None
        if not self.checkpoint.is_on:
            update["on_tie"] = "continue"
        left_out = {name: update[name] for name in update.keys() - self.sdc.model_fields_set}
        self.__dict__["sdc"] = self.sdc.model_copy(update=left_out)
