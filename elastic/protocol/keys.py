"""The names of a job's keys in the store, under ``/everstep/<job>/``, and their encoding.

Most keys hold a message (`elastic.protocol.messages`), whose type and fields determine the key. See
`key_of`, `encode` and `decode`. The other keys hold plain numbers or names, and each has its own
function.

Values carry their recovery generation and are overwritten, so ten thousand reports need not be
deleted after each failure. Failures are never deleted, because they prevent the controller from
trusting a late record of a dead worker.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress

import msgspec

from everstep.elastic.protocol import compression
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    BurnInVerdict,
    CheckpointRequested,
    ComponentFault,
    DrainRequested,
    Failed,
    FaultFiredNotice,
    Fence,
    HealRequested,
    LeaderAlive,
    Leave,
    NewFault,
    NodeAlive,
    NodeProgress,
    NodeReport,
    Quiesce,
    RollbackRequested,
    SaveRequested,
    ScaleRequested,
    ScaleState,
    SnapshotRequested,
    Stop,
    StopRequested,
    StorageHolds,
    StoreMessage,
    TimeLimitNear,
    WarmSpares,
    WholePlan,
    WriteSnapshot,
)
from everstep.elastic.protocol.pair_tests import RunPairTest
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.proofs import CheckLevelChanged
from everstep.elastic.protocol.updates import (
    CheckUpdate,
    SettingsChanged,
    SettingsRequested,
    TrialRequested,
    UpdateRequested,
)

AGENTS = "agents/"
BROKEN_HOSTS = "broken-hosts/"
PERMITS = "permits/"
PLANS = "plan/"
REFUSALS = "refusals/"
_PATHS: Mapping[type[StoreMessage], str] = {
    Quiesce: "commands/quiesce",
    Adopt: "plan/{0.plan.generation}",
    PlanChange: "plan/{0.generation}",
    WholePlan: "whole",
    Fence: "commands/fence/{0.member.device}",
    BurnInVerdict: "commands/burn-in",
    LeaderAlive: "commands/alive",
    Leave: "commands/leave/{0.node}",
    SaveRequested: "commands/save",
    SnapshotRequested: "commands/snapshot",
    WriteSnapshot: "commands/write-snapshot",
    CheckUpdate: "commands/check-update",
    WarmSpares: "commands/warm-up",
    StorageHolds: "commands/storage",
    RunPairTest: "commands/pair-test",
    CheckLevelChanged: "commands/check_level",
    Stop: "commands/stop",
    StopRequested: "requests/stop",
    DrainRequested: "requests/drain/{0.node}",
    # An update can run code as the job's user, so the right to write `requests/` does not cover it.
    UpdateRequested: "updates/{0.id}",
    SettingsRequested: "updates/{0.id}",
    SettingsChanged: "commands/settings",
    TrialRequested: "requests/trial",
    RollbackRequested: "requests/rollback/{0.id}",
    CheckpointRequested: "requests/checkpoint/{0.id}",
    ScaleRequested: "requests/scale",
    TimeLimitNear: "requests/time-limit",
    ScaleState: "scale",
    FailureRecord: "policy",
    FaultFiredNotice: "commands/struck/{0.fault}",
    NewFault: "commands/inject/{0.fault}",
    HealRequested: "commands/heal/{0.fault}",
    ProfileRequested: "commands/profile",
    AgentRecord: AGENTS + "{0.node}",
    Failed: "events/{0.failure.id}",
    ComponentFault: "events/fault{0.fault}",
    NodeAlive: "alive/{0.node}",
    NodeReport: "reports/{0.node}",
    NodeProgress: "progress/{0.node}",
}
"""The store key of each message type, without the job's prefix. Each key is a format string that is
filled in from the message."""
_MESSAGES = frozenset(path.partition("/")[0] for path in _PATHS.values())
_DECODER: msgspec.msgpack.Decoder[StoreMessage] = msgspec.msgpack.Decoder(StoreMessage)
_COMPRESSED = b"\x78"
"""The first byte of zlib data. No message starts with it, because messages are maps or arrays."""
COMPRESS_BYTES = 16_384
"""The size above which values in the store are compressed. etcd accepts 1.5 MB, and a complete plan
for 80,000 workers has 4 MB."""
COMPRESS_PROGRESS_BYTES = 768
"""The same for `NodeProgress`, which exceeds this with a step of four ranks."""


def token_key(job: str) -> str:
    """Return the key of the token with which the job's processes authenticate to each other.

    The key is outside `job_prefix`, because more users may read the keys under that prefix.
    """
    return f"/everstep-tokens/{job}"


def key_of(job: str, message: StoreMessage) -> str:
    """Return the store key under which `message` is written."""
    return job_prefix(job) + _PATHS[type(message)].format(message)


def job_prefix(job: str) -> str:
    """Return the prefix of a job's keys."""
    return f"/everstep/{job}/"


def stop_key(job: str) -> str:
    """Return the key of the leader's `Stop` message, which exists once the job is over."""
    return job_prefix(job) + _PATHS[Stop]


def leader_key(job: str) -> str:
    """Return the store key that holds the active controller's name (`elastic.leader.election`)."""
    return f"{job_prefix(job)}leader"


def writer_key(job: str) -> str:
    """Return the key with which a leader claims the run's files (`elastic.leader.election`)."""
    return f"{job_prefix(job)}writer"


def launcher_key(job: str) -> str:
    """Return the store key with the name of the job's launcher. It expires if the launcher dies."""
    return f"{job_prefix(job)}launcher"


def controller_key(job: str, name: str) -> str:
    """Return the store key that registers an active or standby controller while it is alive."""
    return f"{job_prefix(job)}controllers/{name}"


def position_key(job: str) -> str:
    """Return the key that records up to which store revision the run's files have been written."""
    return f"{job_prefix(job)}written"


def notice_key(job: str) -> str:
    """Return the store key that tells the launcher when the run's files cannot be written."""
    return f"{job_prefix(job)}notice"


def error_key(job: str) -> str:
    """Return the key of a controller's latest error, which the next leader adds to the journal."""
    return f"{job_prefix(job)}error"


def notified_key(job: str) -> str:
    """Return the key of what `notify.command` has been told (`elastic.run_files.notified`)."""
    return f"{job_prefix(job)}notified"


def settings_key(job: str) -> str:
    """Return the key of the settings that all processes of the job must be started with."""
    return f"{job_prefix(job)}settings"


def file_key(job: str) -> str:
    """Return the key of the job file that the job started with (`elastic.launch.joining`)."""
    return f"{job_prefix(job)}file/started"


def applied_file_key(job: str) -> str:
    """Return the key of the last job file that `everstep upgrade` has applied."""
    return f"{job_prefix(job)}file/applied"


def resumed_key(job: str) -> str:
    """Return the key that tells idle processes that their job resumes without them."""
    return f"{job_prefix(job)}resumed"


def relaunch_key(job: str) -> str:
    """Return the key of the `Relaunch` that the job's previous launch has ended with."""
    return f"{job_prefix(job)}relaunch"


def protocol_key(job: str) -> str:
    """Return the key of the job's protocol version (`elastic.launch.protocol_version`)."""
    return f"{job_prefix(job)}protocol"


def start_key(job: str) -> str:
    """Return the store key that names the launch of the job for which the store is initialized.

    The key is used when the job runs on nodes from Slurm or torchrun.
    """
    return f"{job_prefix(job)}start"


def folder_key(job: str, setting: str) -> str:
    """Return the store key that holds the unique ID of a shared directory of the job.

    `setting` is the name of the setting with the directory's path. Processes compare the ID to
    check that they all see the same directory.
    """
    return f"{job_prefix(job)}folders/{setting}"


def boot_key(job: str, boot: str) -> str:
    """Return the key of the boot time of the host with this boot id (`elastic.store.job_clock`)."""
    return f"{job_prefix(job)}boots/{boot}"


def plan_key(job: str, generation: int) -> str:
    """Return the store key of the plan with this generation number, which is published once."""
    return f"{job_prefix(job)}{PLANS}{generation}"


def whole_plan_key(job: str) -> str:
    """Return the store key of the full plan to which later plans are applied as differences."""
    return f"{job_prefix(job)}whole"


def life_key(job: str, node: int) -> str:
    """Return the prefix of the store keys that count how often a node's agent has registered."""
    return f"{job_prefix(job)}lives/{node}"


def agent_key(job: str, node: int) -> str:
    """Return the store key of the registration record of a node's agent."""
    return f"{job_prefix(job)}{AGENTS}{node}"


def permit_key(job: str, node: int, life: int) -> str:
    """Return the key that lets an agent write its record again. It holds the agent's address."""
    return f"{job_prefix(job)}{PERMITS}{node}/{life}"


def permits_in(job: str, values: Mapping[str, bytes]) -> Iterator[tuple[int, int, str]]:
    """Yield the node, life and address of each permit among `values`."""
    prefix = job_prefix(job) + PERMITS
    for key, value in values.items():
        if key.startswith(prefix):
            node, life = key.removeprefix(prefix).split("/")
            yield int(node), int(life), value.decode()


def refusal_key(job: str, node: int) -> str:
    """Return the store key that says why a node's agent could not start."""
    return f"{job_prefix(job)}{REFUSALS}{node}"


def node_of_agent(job: str, key: str) -> int | None:
    """Return the node whose agent is registered under this key, or None for any other key."""
    path = key.removeprefix(job_prefix(job))
    return int(path.removeprefix(AGENTS)) if path.startswith(AGENTS) else None


def encode(message: StoreMessage) -> bytes:
    """Encode a message as MessagePack, which unlike JSON can represent a non-finite loss."""
    value = msgspec.msgpack.encode(message)
    if isinstance(message, NodeProgress) and len(value) > COMPRESS_PROGRESS_BYTES:
        return compression.compress(value)
    return zlib.compress(value, level=1) if len(value) > COMPRESS_BYTES else value


def decode(job: str, key: str, value: bytes) -> StoreMessage | None:
    """Decode the value of a key, or return None if the key does not hold a message.

    Raises msgspec.ValidationError or zlib.error for a value that everstep did not write, except
    under `requests/`.
    """
    kind = key.removeprefix(job_prefix(job)).partition("/")[0]
    if kind not in _MESSAGES:
        return None
    if kind != "requests":
        return _decoded(value)
    # More users may write here, and must not get another key's message past etcd's roles.
    with suppress(Exception):
        if key == key_of(job, message := _decoded(value)):
            return message
    return None


def _decoded(value: bytes) -> StoreMessage:
    if value[:1] == _COMPRESSED:
        value = zlib.decompress(value)
    elif value[:1] == compression.MARK:
        value = compression.decompress(value)
    return _DECODER.decode(value)
