"""The nodes that a cluster manager allocated to a job, and how the job fits onto them."""

from __future__ import annotations

from dataclasses import dataclass

from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig


@dataclass(frozen=True, slots=True)
class Allocation:
    """The nodes that a cluster manager allocated to a job, as one of those nodes sees them."""

    name: str
    """The allocation's name, which is the same on all nodes."""
    nodes: int
    node: int
    """The number of this node."""
    node_name: str
    """The name under which users know this node."""
    devices: int | None
    """The number of GPUs per node, if the cluster manager reports it."""
    peer: str
    """A host that all nodes can reach."""
    host: str | None = None
    """This node's address, if the user gave one."""
    is_slurm: bool = False
    problem: str = ""
    """An error in the way the job was launched, which prevents it from running."""
    may_resume: bool = False
    """Whether the nodes may find a saved run at their rendezvous, which can do with fewer."""
    is_numbered: bool = True
    """Whether `node` is settled, rather than the number that this node claims if it is free."""
    is_array_task: bool = False
    """Whether this node is a task of a Slurm job array, with a time limit of its own."""
    is_single: bool = False
    """Whether this node is a Slurm job of its own, which the job under `name` has submitted."""

    def is_requeue_of(self, name: str) -> bool:
        """Return whether `name` is an earlier start of this Slurm job, which Slurm has ended."""
        # A script that starts two steps at once may get their numbers in either order.
        job = self.name.partition(".")[0]
        start = self.name.rpartition("(")[2]
        return self.is_slurm and name.startswith(f"{job}.") and not name.endswith(f"({start}")

    def fit(self, cluster: ClusterConfig, parallel: ParallelConfig) -> dict[str, dict[str, int]]:
        """Return the `cluster` and `parallel` settings that fit a job onto the allocated nodes.

        Surplus GPUs become spares. The data order depends on the full number of replicas, so on too
        few nodes, the job starts as if it had lost the missing ones. Raises ValueError if the job
        does not fit.
        """
        given = cluster.model_fields_set | parallel.model_fields_set
        per_node = cluster.devices_per_node if "devices_per_node" in given else self.devices
        if self.devices not in (None, per_node):
            option = "--gpus-per-node" if self.is_slurm else "--nproc-per-node"
            raise ValueError(
                f"cluster.devices_per_node is {per_node}, but {self.name} has {self.devices} GPUs "
                f"per node. Pass {option} {per_node}, or remove the setting."
            )
        planned = cluster.nodes if "nodes" in given else self.nodes
        slots = parallel.tensor * parallel.pipeline
        replicas = parallel.replicas
        if per_node is None:
            per_node = -(-(parallel.devices + cluster.spare_devices) // planned)
        elif "replicas" not in given:
            replicas = max(1, (planned * per_node - cluster.spare_devices) // slots)
        fitting = min(replicas, self.nodes * per_node // slots)
        may_shrink = cluster.start_timeout_seconds is not None
        if fitting < (1 if may_shrink else replicas) and not self.may_resume:
            fewer = ", or set cluster.start_timeout_seconds to start with fewer" if fitting else ""
            raise ValueError(
                f"The job needs {-(-replicas * slots // per_node)} nodes with {per_node} GPUs "
                f"each, but {self.name} has {self.nodes}. Request more nodes{fewer}."
            )
        nodes = max(self.nodes, -(-replicas * slots // per_node))
        spare = nodes * per_node - replicas * slots
        return {
            "cluster": {"nodes": nodes, "devices_per_node": per_node, "spare_devices": spare},
            "parallel": {"replicas": replicas},
        }
