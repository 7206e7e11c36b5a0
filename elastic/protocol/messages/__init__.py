"""The messages between controller, agents and workers, as frozen msgspec structs.

Workers and their agent exchange messages over a socket of the node, a worker's in lists
(`elastic.worker.link`). Agents and the controller exchange them through the store: each struct
names the key that it is written under. Reports of steps and phases that only the journal needs
travel the same way as all others; nobody waits for them.

Most keys belong to the author or the subject of a message, and the next message of the kind
replaces the last, so a long job leaves no more keys than a short one. Plans are deleted when nobody
can need them any more (`elastic.protocol.plan_history`); failures and the counts of agents' lives,
which are few, stay.

Every message that could be late carries the generation it belongs to.

Messages are encoded as arrays, as the names of their fields would be most of their bytes.
"""

from __future__ import annotations

from everstep.elastic.protocol.messages.agent_reports import (
    AgentRecord,
    ComponentFault,
    DeviceNotice,
    Failed,
    ForkServerLost,
    ForkServerReady,
    Hung,
    NodeAlive,
    NodeNotice,
    NodeProgress,
    NodeReport,
    ProbeChanged,
    SignsDropped,
    SnapshotDamaged,
    SnapshotWritten,
    WorkerStatus,
)
from everstep.elastic.protocol.messages.commands import (
    FIRST_INJECTED,
    Adopt,
    FaultFiredNotice,
    Fence,
    Finalize,
    Leave,
    NewFault,
    Quiesce,
    RemoveOld,
    SaveRequested,
    ScaleState,
    Stop,
    WholePlan,
    WriteSnapshot,
)
from everstep.elastic.protocol.messages.requests import (
    DrainRequested,
    HealRequested,
    ScaleRequested,
    StopRequested,
)
from everstep.elastic.protocol.messages.worker_reports import (
    Anomaly,
    CheckpointRefused,
    ConnectionLost,
    FaultFired,
    Finalized,
    GuestsRefused,
    PhaseDone,
    Quiesced,
    Ready,
    RecoveryPhase,
    SaveFailed,
    SaveReport,
    SaveSkipped,
    ScriptEnded,
    ScriptRaised,
    ScriptReport,
    ShardWritten,
    SnapshotInterval,
    StepDone,
    StepMetrics,
    UserCodeSlow,
    WorkerHeartbeat,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.profiles import ProfileProgress, ProfileRequested
from everstep.elastic.protocol.updates import CheckUpdate, UpdateRequested

__all__ = [
    "FIRST_INJECTED",
    "PROTOCOL",
    "Adopt",
    "AgentMessage",
    "AgentRecord",
    "Anomaly",
    "CheckpointRefused",
    "ComponentFault",
    "ConnectionLost",
    "DeviceNotice",
    "DrainRequested",
    "Failed",
    "FaultFired",
    "FaultFiredNotice",
    "Fence",
    "Finalize",
    "Finalized",
    "ForkServerLost",
    "ForkServerReady",
    "GuestsRefused",
    "HandedIn",
    "HealRequested",
    "Hung",
    "Leave",
    "NewFault",
    "NodeAlive",
    "NodeNotice",
    "NodeProgress",
    "NodeReport",
    "Order",
    "PhaseDone",
    "ProbeChanged",
    "Quiesce",
    "Quiesced",
    "Ready",
    "RecoveryPhase",
    "RemoveOld",
    "Reported",
    "Requested",
    "SaveFailed",
    "SaveReport",
    "SaveRequested",
    "SaveSkipped",
    "ScaleRequested",
    "ScaleState",
    "ScriptEnded",
    "ScriptRaised",
    "ScriptReport",
    "ShardWritten",
    "SignsDropped",
    "SnapshotDamaged",
    "SnapshotInterval",
    "SnapshotWritten",
    "StepDone",
    "StepMetrics",
    "Stop",
    "StopRequested",
    "StoreMessage",
    "UserCodeSlow",
    "WholePlan",
    "WorkerHeartbeat",
    "WorkerMessage",
    "WorkerStatus",
    "WriteSnapshot",
]

PROTOCOL = 5
"""Rises with a release whose processes cannot work with those of the one before: for a new kind of
message, or where workers exchange anything else (`elastic.launch.upgrade`)."""


WorkerMessage = (
    Ready
    | WorkerHeartbeat
    | Quiesced
    | PhaseDone
    | ConnectionLost
    | FaultFired
    | StepDone
    | SaveReport
    | Anomaly
    | UserCodeSlow
    | ProfileProgress
    | ScriptReport
)
AgentMessage = (
    Quiesce
    | Adopt
    | PlanChange
    | SaveRequested
    | Finalize
    | Stop
    | FaultFiredNotice
    | NewFault
    | CheckUpdate
    | HealRequested
    | ProfileRequested
)
Order = (
    Quiesce
    | Adopt
    | PlanChange
    | WholePlan
    | Fence
    | Leave
    | SaveRequested
    | Finalize
    | RemoveOld
    | WriteSnapshot
    | CheckUpdate
    | ScaleState
    | Stop
)
"""What the controller writes."""
Reported = AgentRecord | Failed | ComponentFault | NodeAlive | NodeReport | NodeProgress
"""What the controller reads, and the run's files are made of."""
Requested = StopRequested | DrainRequested | ScaleRequested | UpdateRequested | HealRequested
"""What others ask of the controller."""
HandedIn = Requested | ProfileRequested
"""What a command may leave in the run's directory, for the leader to put into the store."""
StoreMessage = Order | FaultFiredNotice | NewFault | HandedIn | Reported
