"""The stored record of a job's failed plans, and of what follows from them."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from everstep.elastic.protocol.bans import Ban
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId


class ErrorKind(StrEnum):
    """The ways in which a plan can fail."""

    MEMORY = "memory"
    ASSERT = "assert"
    CRASH = "crash"
    HANG = "hang"
    CONNECTION = "connection"
    STORAGE = "storage"
    EXCEPTION = "exception"
    RESULT = "result"
    """A NaN or a spike that Megatron rejects has come back in its reruns."""
    KILL = "kill"
    """A signal from outside, an injected fault or a hardware error."""
    NODE = "node"
    IN_PLACE = "in_place"
    """Anything that kept processes may have caused."""
    STUCK_ABORT = "stuck_abort"
    HANDLED = "handled"
    """The ranks stopped for something that has its own remedy, such as a damaged checkpoint."""


class Error(msgspec.Struct, frozen=True, array_like=True):
    """An error that `member` reported at the time `at`, and that points to `devices`."""

    kind: ErrorKind
    text: str
    at: float
    member: Member | None = None
    devices: tuple[DeviceId, ...] = ()
    step: int | None = None
    """The step in which it occurred, if the rank could say."""
    is_late: bool = False
    """Whether it came after the order to stop, so that it may only follow from another error."""
    is_of_nccl: bool = False
    """Whether NCCL itself has returned it, unlike a timeout or an error of gloo or the store."""
    is_refusal: bool = False
    """Whether the rank would train wrongly, so that no restart can help."""
    bug_in: str | None = None
    why_hooks: str = ""
    """These two, and `is_in_read`, are as in `ScriptRaised`."""
    is_in_load: bool = False
    """Whether it came while the ranks were loading a snapshot."""
    is_rerun: bool = False
    """Whether the ranks only stopped to rerun a step, which is no failed attempt."""
    is_in_read: bool = False
    same_crashes: int = 0
    """The number of GPUs whose workers have crashed with this very text."""
    is_in_save: bool = False
    """Whether it has ended a save, and nothing points to storage or the network."""

    @property
    def is_bug(self) -> bool:
        """Whether everstep's own code has raised it unexpectedly."""
        return self.bug_in is not None


class Attempt(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A plan that has failed, with its first real error and the features that it used."""

    generation: int
    error: Error
    committed: int
    """The job's last step afterwards."""
    has_trained: bool
    """Whether the plan itself committed a step."""
    replicas: int
    """The number of replicas at the full TP degree."""
    gpus: int
    missing_gpus: int = 0
    had_guests: bool = False
    microbatch_group: int = 0
    tried_update: bool = False
    tried_size: bool = False
    only_saved: bool = False
    trained: int = -1
    """The last step that the plan is known to have finished between two snapshots."""
    first_step: int | None = None
    """The step with which the plan began."""

    @property
    def step(self) -> int:
        """The step that failed. Unless the error names it, it may also be the next one."""
        # A rank that has not loaded its state yet believes that it is in step 0.
        return max(self.committed + 1, self.trained + 1, self.error.step or 0)


class Response(StrEnum):
    """What a job does about a failed plan."""

    RETRY = "retry"
    REVERT_UPDATE = "revert_update"
    REVERT_SIZE = "revert_size"
    BAN = "ban"
    PAUSE = "pause"
    WRITE_SNAPSHOT = "write_snapshot"
    HALT = "halt"


class Decision(msgspec.Struct, frozen=True, array_like=True):
    """The response to a failed plan."""

    response: Response = Response.RETRY
    reason: str = ""
    ban: Ban | None = None
    retry_at: float = 0.0
    """The time before which the next plan may not start."""
    save_step: int = -1
    """The step that should be on disk before the next plan starts."""
    drops_hooks: bool = False
    """Whether a halt turns into a launch without hooks, if that can continue the run."""
    sets_snapshot_aside: bool = False
    """Whether the next plan loads the newest checkpoint instead of any snapshot."""


class NetworkFailure(msgspec.Struct, frozen=True, array_like=True):
    """A hang or a lost connection that no GPU and no test of the network has explained."""

    at: float
    reporter: int | None = None
    """The node that reported it first."""
    peers: tuple[int, ...] = ()
    """The nodes with which the reporting rank exchanges data."""


class NetworkRecord(msgspec.Struct, frozen=True, array_like=True):
    """The search for a node whose network fails now and then."""

    last_at: float | None = None
    """The time of the last hang or lost connection, even if a test has explained it."""
    failures: tuple[NetworkFailure, ...] = ()
    """The latest ones since then, oldest first."""
    suspects: tuple[int, ...] = ()
    """The nodes that trained at the time of every one."""
    joined: tuple[tuple[int, float], ...] = ()
    """The nodes that have recently got ranks after having none, and when."""


class FailureRecord(msgspec.Struct, frozen=True, tag="FailureRecord", array_like=True):
    """All that the failure policy remembers. Key ``policy``, written before the plan it affects."""

    attempts: tuple[Attempt, ...] = ()
    """The recent ones, oldest first."""
    bans: tuple[Ban, ...] = ()
    expired: tuple[Ban, ...] = ()
    """The bans that have recently expired. The next ban of the same subject lasts longer."""
    has_banned: bool = False
    """Whether the job has ever had a ban, so that the journal's list of them may be out of date."""
    recoveries: int = 0
    """The number of recoveries that count toward health.max_recoveries."""
    generation: int = 0
    """The plan that `error` and `decision` are about."""
    error: Error | None = None
    """Its first real error so far."""
    decision: Decision | None = None
    """The response, once all its ranks have stopped."""
    network: NetworkRecord = NetworkRecord()
    bug_after: int | None = None
    """The last committed step when everstep's own code last raised. `attempts` omits such plans."""
    drops_hooks: bool = False
    """Whether any decision has said so. Plans that only save may follow it."""
    suspects_hooks: bool = False
    """The same for an error that is not known to be everstep's, so that it is an experiment."""
    has_run_long: bool = False
    """Whether a command without hooks has run for so long that it must have trained."""
    cannot_save: bool = False
    """Whether saves keep failing with the hooks, so that an attempt without them must go back."""
