"""The configuration of a run.

`trainer.config.file` reads a YAML file and validates it into a frozen `RunConfig`, whose fields are
in `trainer.config.sections`. `trainer.config.checks` checks the settings against each other.
Nothing checks them again later, because a `RunConfig` is always consistent.
"""

from __future__ import annotations

from typing import Self

from pydantic import model_validator

from everstep.trainer.config.checks import problems_of
from everstep.trainer.config.sections import RunSettings


class RunConfig(RunSettings):
    """The complete configuration of a run. Every instance has passed all consistency checks."""

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        self._fill_cluster()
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
