"""The nodes that a cluster manager gave to a job, and how the job fits into them. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig


@dataclass(frozen=True, slots=True)
class Allocation:
    """What one node knows of it.

    `name` is the same on all nodes. This one has the number `node`, and people know it as
    `node_name`. `devices` are those of each node, if the manager says so. `peer` is a host that all
    reach, and `host` this one's address, if it was given. `is_elastic`: the user allowed fewer
    nodes than the job needs. `problem` is why no job can run as it was started.
    """

    name: str
    nodes: int
    node: int
    node_name: str
    devices: int | None
    peer: str
    host: str | None = None
    is_elastic: bool = False
    is_slurm: bool = False
    problem: str = ""

    def fit(
        self, cluster: ClusterConfig, parallel: ParallelConfig, *, keeps_replicas: bool = False
    ) -> dict[str, dict[str, int]]:
        """The settings that give a job these nodes, by section: what it does not need is spare, and
        on fewer it has fewer replicas, in whole teams. Raises ValueError if it does not fit.

        `keeps_replicas`: the samples of the job follow its full number of replicas, as they do on
        Megatron's loop. On fewer nodes it starts as a job does that has lost the others.
        """
        given = cluster.model_fields_set | parallel.model_fields_set
        each = cluster.devices_per_node if "devices_per_node" in given else self.devices
        if self.devices not in (None, each):
            option = "--gpus-per-node" if self.is_slurm else "--nproc-per-node"
            raise ValueError(
                f"cluster.devices_per_node is {each}, and {self.name} has {self.devices} devices a "
                f"node; give {option} {each}, or leave the setting out"
            )
        planned = cluster.nodes if "nodes" in given else self.nodes
        slots, replicas = parallel.tensor * parallel.pipeline, parallel.replicas
        ep_group = parallel.ep_group
        if each is None:
            each = -(-(parallel.devices + cluster.spare_devices) // planned)
        elif "replicas" not in given:
            replicas = (
                max(1, (planned * each - cluster.spare_devices) // slots // ep_group) * ep_group
            )
        fitting = min(replicas, self.nodes * each // slots // ep_group * ep_group)
        may_shrink = (
            self.is_elastic and not keeps_replicas
        ) or cluster.start_timeout_seconds is not None
        if fitting < (1 if may_shrink else replicas):
            fewer = ", or set cluster.start_timeout_seconds to begin with fewer" if fitting else ""
            raise ValueError(
                f"the job needs {-(-replicas * slots // each)} nodes of {each} devices, and "
                f"{self.name} has {self.nodes}; ask for more{fewer}"
            )
        fitting = replicas if keeps_replicas else fitting
        nodes = max(self.nodes, -(-fitting * slots // each))
        spare = nodes * each - fitting * slots
        return {
            "cluster": {"nodes": nodes, "devices_per_node": each, "spare_devices": spare},
            "parallel": {"replicas": fitting},
        }
