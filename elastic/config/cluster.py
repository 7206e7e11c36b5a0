"""The `cluster` and `parallel` sections: the job's nodes and its parallelism.

One YAML file describes a run. The sections that the runtime reads are defined in this package. The
sections about the script are defined in `trainer.config`, which combines all sections into
a `RunConfig`. Every section is frozen and rejects unknown keys, so a configuration can be compared,
sent to another process as JSON, and read back unchanged.

Each field checks its own value. `check_cluster` makes the one check that spans both sections: the
job and its spares must need exactly as many GPUs as the cluster has. An unused GPU is either a
mistake or a spare that the user must declare.
"""

from __future__ import annotations

from ipaddress import ip_network
from typing import Any

from pydantic import Field, field_validator

from everstep.elastic.config.base import Seconds, Settings, Text

MAX_DEVICES = 1_000_000


def _without_default(schema: dict[str, Any]) -> None:
    """Hide a setting's default in the JSON schema, because its value is usually computed."""
    schema.pop("default", None)


class ClusterConfig(Settings):
    """The nodes and GPUs that the job runs on."""

    nodes: int = Field(default=1, ge=1, le=MAX_DEVICES)
    """Number of nodes that the job starts with. One agent runs on each node."""
    devices_per_node: int = Field(default=8, ge=1, le=1000, json_schema_extra=_without_default)
    """Number of GPUs on each node. One worker process runs on each GPU. The
    default is as many as the job and its spares need."""
    spare_devices: int = Field(default=0, ge=0, le=MAX_DEVICES)
    """Number of hot spare GPUs in the whole cluster. The last GPUs are the spares. Their workers
    stay idle until they replace a lost worker, preferably on the same node."""
    tensor_across_nodes: bool | None = None
    """Allow a GPU of any node to replace a lost member of a tensor-parallel group. If this is false
    or null, the group takes a GPU of its own NVLink domain, or moves as a whole
    (docs/multi-node.md)."""
    least_gain: float = Field(default=0.02, ge=0, le=1000)
    """Minimum throughput gain for which everstep rearranges working GPUs, as a fraction of the
    throughput of one replica at full TP. Straggler mitigation must gain this fraction of the whole
    job's throughput."""
    start_timeout_seconds: Seconds | None = None
    """Seconds that a new job waits for all of its GPUs before it starts with the available ones, at
    reduced TP degrees. If null, the job waits for health.spawn_timeout_seconds, and starts only if
    spares can replace the missing GPUs, or if it resumes a saved run. With a value, a node may also
    join with fewer GPUs than cluster.devices_per_node."""
    return_timeout_seconds: Seconds | None = None
    """Seconds that a job which cannot continue waits for nodes to return. The job then resumes from
    its newest checkpoint. If null, the job waits health.spawn_timeout_seconds for lost nodes. With
    null, a job that needs a draining node saves a checkpoint and exits to be restarted. If no
    single node is coming under Slurm, null means health.lease_seconds and then a requeue.

    A job that can neither shrink nor find a spare writes its snapshot to `--save` and waits this
    long for GPUs. It resumes if they arrive, and otherwise exits with its state saved."""
    device_memory_bytes: int = Field(
        default=0, ge=0, le=10**13, json_schema_extra={"unit": "bytes"}
    )
    """Bytes of GPU memory that parameters, gradients and optimizer state may use, or 0 for no
    limit. Leave room for activations. A reduced-TP replica that would not fit is dropped.

    Layouts must also fit into the GPU by the ranks' measured peak (docs/reduced-tp.md). Until it is
    measured, 0 lets a guest (a replica at reduced TP) hold up to twice the state of a rank at full
    TP."""
    network: Text | None = None
    """Network interface (`ib0`) or subnet (`10.1.0.0/16`) on which the agents and workers of a
    multi-node job reach each other, and the default for gloo and NCCL. If null, they use the first
    interface in `GLOO_SOCKET_IFNAME`, or else the one that reaches the store or the host that
    started the job, and NCCL chooses its own."""
    snapshot_network: Text | None = None
    """Network interface or subnet over which nodes exchange snapshots. If null, they use `network`
    if that is set, and otherwise measure which of their networks is fastest."""

    @field_validator("network", "snapshot_network")
    @classmethod
    def _check_subnet(cls, network: str | None) -> str | None:
        if network is not None and "/" in network:
            ip_network(network, strict=False)
        return network

    @property
    def devices(self) -> int:
        """The number of GPUs in the cluster, including spares."""
        return self.nodes * self.devices_per_node

    def nodes_with(self, further: int) -> int:
        """Return the number of nodes that the cluster needs after adding `further` GPUs.

        A negative `further` removes GPUs.
        """
        return self.nodes + -(-further // self.devices_per_node)


class ParallelConfig(Settings):
    """The parallel sizes of the job when no GPU has failed."""

    tensor: int = Field(default=1, ge=1, le=1000)
    """Tensor-parallel size (TP degree) of a replica that has all of its GPUs."""
    pipeline: int = Field(default=1, ge=1, le=1000)
    """Pipeline-parallel size: the number of pipeline stages of each replica."""
    replicas: int = Field(default=1, ge=1, le=MAX_DEVICES)
    """Data-parallel size: the number of replicas of the model. If cluster.devices_per_node is set,
    the default is as many replicas as fit on the cluster."""
    min_replicas: int = Field(default=1, ge=1, le=MAX_DEVICES)
    """Smallest number of replicas that `everstep scale` may ask for. A job that would fall below
    this number saves and waits for GPUs instead. With a distributed optimizer, fewer replicas need
    more memory on each GPU."""
    max_replicas: int | None = Field(default=None, ge=1, le=MAX_DEVICES)
    """Largest number of replicas that the running job may grow to, at the same global batch size.
    The additional nodes are optional, and are numbered from cluster.nodes upward. If null, the
    limit is parallel.replicas.

    The job is rejected at the start if a step has too few microbatches for this many replicas."""

    @property
    def devices(self) -> int:
        """The number of GPUs that train when none has failed, without spares."""
        return self.tensor * self.pipeline * self.replicas

    @property
    def most_replicas(self) -> int:
        """The most replicas that the job may grow to: `max_replicas`, or its default."""
        return self.max_replicas or self.replicas


def nodes_for(cluster: ClusterConfig, parallel: ParallelConfig, replicas: int = 0) -> int:
    """Return the number of nodes that `replicas` replicas and the spare GPUs need.

    If `replicas` is 0, the job's largest allowed number of replicas is used.
    """
    further = (replicas or parallel.most_replicas) - parallel.replicas
    return cluster.nodes_with(further * parallel.tensor * parallel.pipeline)


def check_cluster(cluster: ClusterConfig, parallel: ParallelConfig) -> None:
    """Check that the cluster has exactly as many GPUs as the job and its spares need.

    Raises ValueError with all the numbers, and with the settings that would make them agree.
    """
    needed = parallel.devices + cluster.spare_devices
    if cluster.devices == needed:
        return
    raise ValueError(
        f"cluster.nodes ({cluster.nodes}) x cluster.devices_per_node ({cluster.devices_per_node})"
        f" = {cluster.devices} devices, but parallel.tensor ({parallel.tensor}) x"
        f" parallel.pipeline ({parallel.pipeline}) x parallel.replicas ({parallel.replicas}) +"
        f" cluster.spare_devices ({cluster.spare_devices}) = {needed} devices."
        f" {_remedy(cluster, parallel, needed)}."
    )


def _remedy(cluster: ClusterConfig, parallel: ParallelConfig, needed: int) -> str:
    """Suggest settings that would make the job and the cluster have equally many GPUs.

    Each suggestion changes a single setting, and the simplest comes first.
    """
    choices: list[str] = []
    if needed % cluster.nodes == 0:
        choices.append(f"cluster.devices_per_node to {needed // cluster.nodes}")
    if needed % cluster.devices_per_node == 0:
        choices.append(f"cluster.nodes to {needed // cluster.devices_per_node}")
    if cluster.devices >= parallel.devices:
        choices.append(f"cluster.spare_devices to {cluster.devices - parallel.devices}")
    for_slots = cluster.devices - cluster.spare_devices
    per_replica = parallel.tensor * parallel.pipeline
    if for_slots > 0 and for_slots % per_replica == 0:
        choices.append(f"parallel.replicas to {for_slots // per_replica}")
    if not choices:
        # Reachable with, for example, 2 x 2 devices for 3 slots and 2 spares.
        return f"Change these numbers until both sides are equal (for example, 1 x {needed})"
    return "Set " + ", or ".join(choices)
