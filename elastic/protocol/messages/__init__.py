"""The messages between the controller, the agents and the workers, as frozen msgspec structs.

Workers exchange messages with their agent over a local socket (`elastic.worker.link`). Agents and
the controller exchange messages through the store, and the docstring of each such message names its
key. Step and phase reports that only the journal needs take the same route, but nobody waits for
them.

Most keys belong to the author or the subject of a message, and the next message of the same type
replaces the previous one. A long job therefore leaves no more keys than a short one. Plans are
deleted once no reader can need them (`elastic.protocol.plan_history`). Failures and the keys that
number an agent's registrations are few, and are never deleted.

Every message that could arrive late carries its recovery generation. A field named `at` is a time
on the job's clock (`elastic.store.job_clock`). Messages are encoded as arrays, because field names
would take up most of their bytes.
"""

from __future__ import annotations

from everstep.elastic.protocol.attempts import FailureRecord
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
    StorageChecked,
    WorkerStatus,
)
from everstep.elastic.protocol.messages.commands import (
    FIRST_INJECTED,
    Adopt,
    BurnInVerdict,
    FaultFiredNotice,
    Fence,
    LeaderAlive,
    Leave,
    NewFault,
    Quiesce,
    SaveRequested,
    ScaleState,
    SnapshotRequested,
    Stop,
    StorageHolds,
    WarmSpares,
    WholePlan,
    WriteSnapshot,
)
from everstep.elastic.protocol.messages.requests import (
    CheckpointRequested,
    DrainRequested,
    DrainSource,
    HealRequested,
    Relaunch,
    RollbackRequested,
    ScaleRequested,
    StopRequested,
    TimeLimitNear,
)
from everstep.elastic.protocol.messages.worker_reports import (
    Anomaly,
    CheckpointRefused,
    CommandWatched,
    CommunicatorCounts,
    ConnectionLost,
    FaultFired,
    Finalized,
    GpuDraining,
    GuestsRefused,
    HandlesSigterm,
    InPlaceFailed,
    Left,
    Origin,
    OwnFilesObserved,
    PeakAhead,
    PeakSettled,
    PhaseDone,
    Quiesced,
    RankStarted,
    Ready,
    RecoveryChecked,
    RecoveryPhase,
    ResumeChosen,
    SaveFailed,
    SaveReport,
    ScriptEnded,
    ScriptRaised,
    ScriptReport,
    SnapshotInterval,
    StepDone,
    StepMetrics,
    StepTrained,
    UserCodeSlow,
    WarmedUp,
    WorkerHeartbeat,
)
from everstep.elastic.protocol.pair_tests import RunPairTest
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.profiles import ProfileProgress, ProfileRequested
from everstep.elastic.protocol.proofs import CheckLevelChanged
from everstep.elastic.protocol.updates import (
    CheckUpdate,
    SettingsChanged,
    SettingsRequested,
    TrialRequested,
    UpdateRequested,
)

__all__ = [
    "FIRST_INJECTED",
    "PROTOCOL",
    "Adopt",
    "AgentMessage",
    "AgentRecord",
    "Anomaly",
    "BurnInVerdict",
    "CheckpointRefused",
    "CheckpointRequested",
    "CommandWatched",
    "CommunicatorCounts",
    "ComponentFault",
    "ConnectionLost",
    "DeviceNotice",
    "DrainRequested",
    "DrainSource",
    "Failed",
    "FaultFired",
    "FaultFiredNotice",
    "Fence",
    "Finalized",
    "ForkServerLost",
    "ForkServerReady",
    "GpuDraining",
    "GuestsRefused",
    "HandedIn",
    "HandlesSigterm",
    "HealRequested",
    "Hung",
    "InPlaceFailed",
    "LeaderAlive",
    "Leave",
    "Left",
    "NewFault",
    "NodeAlive",
    "NodeNotice",
    "NodeProgress",
    "NodeReport",
    "Order",
    "Origin",
    "OwnFilesObserved",
    "PeakAhead",
    "PeakSettled",
    "PhaseDone",
    "ProbeChanged",
    "Quiesce",
    "Quiesced",
    "RankMessage",
    "RankStarted",
    "Ready",
    "RecoveryChecked",
    "RecoveryPhase",
    "Relaunch",
    "Reported",
    "Requested",
    "ResumeChosen",
    "RollbackRequested",
    "SaveFailed",
    "SaveReport",
    "SaveRequested",
    "ScaleRequested",
    "ScaleState",
    "ScriptEnded",
    "ScriptRaised",
    "ScriptReport",
    "SignsDropped",
    "SnapshotDamaged",
    "SnapshotInterval",
    "SnapshotRequested",
    "SnapshotWritten",
    "StepDone",
    "StepMetrics",
    "StepTrained",
    "Stop",
    "StopRequested",
    "StorageChecked",
    "StorageHolds",
    "StoreMessage",
    "TimeLimitNear",
    "UserCodeSlow",
    "WarmSpares",
    "WarmedUp",
    "WholePlan",
    "WorkerHeartbeat",
    "WorkerMessage",
    "WorkerStatus",
    "WriteSnapshot",
]

PROTOCOL = 13
"""The protocol version. It rises with each release whose processes cannot work with those of the
previous release, for example because of a new message type or a change in the data that workers
exchange (`elastic.launch.protocol_version`)."""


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
RankMessage = WorkerMessage | Left | GpuDraining | HandlesSigterm | CommunicatorCounts
"""The messages of a rank. Its worker passes on all but the last three kinds."""
AgentMessage = (
    Quiesce
    | Adopt
    | PlanChange
    | SaveRequested
    | SnapshotRequested
    | Stop
    | FaultFiredNotice
    | NewFault
    | CheckUpdate
    | WarmSpares
    | StorageHolds
    | RunPairTest
    | HealRequested
    | ProfileRequested
    | CheckLevelChanged
    | SettingsChanged
)
Order = (
    Quiesce
    | Adopt
    | PlanChange
    | WholePlan
    | Fence
    | BurnInVerdict
    | Leave
    | LeaderAlive
    | SaveRequested
    | SnapshotRequested
    | WriteSnapshot
    | CheckUpdate
    | WarmSpares
    | StorageHolds
    | RunPairTest
    | CheckLevelChanged
    | SettingsChanged
    | ScaleState
    | FailureRecord
    | Stop
)
"""The messages that the controller writes."""
Reported = AgentRecord | Failed | ComponentFault | NodeAlive | NodeReport | NodeProgress
"""The reports that the controller reads, and from which the run's files are written."""
Requested = (
    StopRequested
    | DrainRequested
    | ScaleRequested
    | UpdateRequested
    | SettingsRequested
    | HealRequested
    | RollbackRequested
    | CheckpointRequested
    | TimeLimitNear
)
"""The requests that users and other processes send to the controller."""
HandedIn = Requested | ProfileRequested | TrialRequested
"""The requests that a command may leave in the run directory for the leading controller to put in
the store."""
StoreMessage = Order | FaultFiredNotice | NewFault | HandedIn | Reported
