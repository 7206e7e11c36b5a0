"""The sections `cluster` and `parallel` of the configuration: the machines, and the job's shape.

Theory of operation. A run is described by one YAML file. The sections that the runtime itself reads
are defined here, in `elastic.config.health` and in `elastic.config.store`; the model, data and
training sections are defined in `trainer.config.run`, which composes them all into one `RunConfig`.
Every section is frozen and refuses unknown keys, so a configuration is a value: it can be compared,
sent to another process as JSON and read back without surprises.

Checks of a single field are made by the field itself. `check_cluster` makes the one check that
spans two sections: at full strength, a job and its spares need exactly as many devices as the
cluster section names, because a device without a use is a mistake, or a spare that must be named.
"""

from __future__ import annotations

from ipaddress import ip_network
from typing import Any, Literal

from pydantic import Field, field_validator

from everstep.elastic.config.base import Seconds, Settings, Text

MOST_DEVICES = 1_000_000


def _without_default(schema: dict[str, Any]) -> None:
    """Leave out the default of a setting that is nearly always derived from others."""
    schema.pop("default", None)


class ClusterConfig(Settings):
    """The machines that the job runs on."""

    nodes: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """Number of nodes (scale-up domains) that the job starts with; one agent runs on each."""
    devices_per_node: int = Field(default=8, ge=1, le=1000, json_schema_extra=_without_default)
    """Devices on each node; one worker process runs on each. Left out: as many as the job and its
    spares need."""
    spare_devices: int = Field(default=0, ge=0, le=MOST_DEVICES)
    """Devices of the whole cluster that hold no slot: the last ones. Their workers run idle and
    take the place of a lost one, preferably on their own node."""
    tensor_across_nodes: bool = True
    """Whether a tensor-parallel group that has members left may be completed by a device of another
    node. Turn it off where tensor parallelism needs the links inside a node; a whole group may
    always be placed elsewhere."""
    placement: Literal["spread", "packed"] = "spread"
    """The order of devices. spread: replica by replica, so that a team's exchange goes between
    nodes, and a node has little of it. packed: the same stage of a team's replicas side by side,
    which is faster; `everstep plan` says what the loss of a node costs with either."""
    least_gain: float = Field(default=0.02, ge=0, le=1000)
    """Share of a whole replica's throughput that must be gained before a worker is taken from
    an active slot: to gather damage, or to leave a reduced replica out. So must shares by
    measured paces; and relief from a slow device as much of the whole job's."""
    start_timeout_seconds: Seconds | None = None
    """Seconds that a new job waits for all of its devices; then it begins with those that are
    there, at reduced degrees. null: it waits for health.spawn_timeout_seconds, and begins only if
    spares take the places of those that are missing."""
    return_timeout_seconds: Seconds | None = None
    """Seconds that a job which cannot go on waits for nodes to come back; then it goes on from its
    newest checkpoint. null: it waits health.spawn_timeout_seconds for lost nodes, and where one of
    them drains it ends with a checkpoint, to be started again. On Megatron's loop, a job that can
    neither shrink nor find a spare writes its snapshot to --save and waits so long for GPUs; it
    resumes if they come, and else ends as saved."""
    device_memory_bytes: int = Field(
        default=0, ge=0, le=10**13, json_schema_extra={"unit": "bytes"}
    )
    """Bytes of a device's memory that parameters, gradients and optimizer state may take; 0:
    unlimited. Leave room for activations. A reduced replica that would not fit is left out."""
    share_gpus: Literal["gloo", "nccl"] | None = None
    """Let workers share GPUs, to try a job out on too few. gloo: their messages go through the
    host; nccl needs NCCL 2.30 or newer. null: each worker has its own."""
    network: Text | None = None
    """Interface (ib0) or subnet (10.1.0.0/16) in which agents and workers on many hosts reach each
    other. null: that over which the store is reached, or else the host that started the job."""

    @field_validator("network")
    @classmethod
    def _a_subnet_is_one(cls, network: str | None) -> str | None:
        if network is not None and "/" in network:
            ip_network(network, strict=False)
        return network

    @property
    def devices(self) -> int:
        """Number of devices in the cluster, spares included."""
        return self.nodes * self.devices_per_node

    def nodes_with(self, further: int) -> int:
        """The nodes for so many `further` devices than these, which may be negative."""
        return self.nodes + -(-further // self.devices_per_node)


class ParallelConfig(Settings):
    """The shape of the job at full strength."""

    tensor: int = Field(default=1, ge=1, le=1000)
    """Full tensor-parallel degree (tp_base): slots of a replica."""
    pipeline: int = Field(default=1, ge=1, le=1000)
    """Pipeline stages of a replica."""
    virtual_pipeline: int = Field(default=1, ge=1, le=1000)
    """Chunks of layers on each stage; above 1 the interleaved schedule runs them."""
    sequence_parallel: bool = False
    """Cut the sequence over the slots between the linear layers; its length need not divide by the
    degree."""
    split_kv_groups: bool = False
    """Let slots own query heads instead of KV groups, so that reduced replicas stay even, for one
    more all-reduce in each layer. They always do where there are fewer groups than slots."""
    replicas: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """Data-parallel replicas: complete copies of the model. Left out: as many as the devices of the
    cluster hold, if their number is given."""
    min_replicas: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """The fewest replicas that `everstep scale` may ask for. On Megatron's loop the job also saves
    and waits rather than lose more of them. With a distributed optimizer, fewer replicas need more
    memory on each GPU."""
    max_replicas: int | None = Field(default=None, ge=1, le=MOST_DEVICES)
    """The most replicas that the running job may grow to, with the same global batch. The nodes for
    them are optional, and have the numbers from cluster.nodes on. null: parallel.replicas."""
    context: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """Replicas that share their sequences, each computing some of the positions. They count among
    parallel.replicas."""
    expert: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """Slots over which the experts of a stage are spread: a multiple of parallel.tensor, as they
    are those of whole replicas. 1: each replica has all experts."""
    expert_atoms: int | None = Field(default=None, ge=1, le=1000)
    """Blocks of columns into which each expert is cut, so that several slots can adopt one. null: 4
    where replicas share their experts, as far as the columns allow, and else 1."""

    @property
    def shares_experts(self) -> bool:
        """Whether teams own the experts."""
        return self.expert > self.tensor

    @property
    def ep_group(self) -> int:
        """Replicas that exchange tokens within a step."""
        return self.expert // self.tensor if self.shares_experts else self.context

    @property
    def devices(self) -> int:
        """Number of devices that hold a slot at full strength."""
        return self.tensor * self.pipeline * self.replicas

    @property
    def most_replicas(self) -> int:
        """`max_replicas`, default resolved."""
        return self.max_replicas or self.replicas


def nodes_for(cluster: ClusterConfig, parallel: ParallelConfig, replicas: int = 0) -> int:
    """The nodes of the job and its spares with so many `replicas`; 0: at its largest size."""
    further = (replicas or parallel.most_replicas) - parallel.replicas
    return cluster.nodes_with(further * parallel.tensor * parallel.pipeline)


def check_cluster(cluster: ClusterConfig, parallel: ParallelConfig) -> None:
    """Check that the devices of the cluster are exactly those that the job and its spares need.

    Raises:
        ValueError: the numbers do not agree; the message gives every number and the settings that
            would make them agree.
    """
    needed = parallel.devices + cluster.spare_devices
    if cluster.devices == needed:
        return
    raise ValueError(
        f"cluster.nodes ({cluster.nodes}) x cluster.devices_per_node ({cluster.devices_per_node})"
        f" = {cluster.devices} devices, but parallel.tensor ({parallel.tensor}) x"
        f" parallel.pipeline ({parallel.pipeline}) x parallel.replicas ({parallel.replicas}) +"
        f" cluster.spare_devices ({cluster.spare_devices}) = {needed} devices;"
        f" {_remedy(cluster, parallel, needed)}"
    )


def _remedy(cluster: ClusterConfig, parallel: ParallelConfig, needed: int) -> str:
    """Name the single settings that would make the two sides agree, simplest first."""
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
        return f"change these numbers until both sides are equal (for example, 1 x {needed})"
    return "set " + ", or ".join(choices)
