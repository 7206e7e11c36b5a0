"""The description of an injected fault: which GPU or node fails, when, how, and when it returns.

A `Fault` only describes a failure, and the launcher decides which process injects it. The
annotations of its fields validate single values. `elastic.faults.parsing` checks that the fields of
an entry fit together, and `elastic.faults.checks` checks that the fault can happen in a given run.

The docstrings of the members of `FaultInjection` and `FaultPhase` are published in
docs/fault-kinds.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final, TypeAlias

from pydantic import (
    ConfigDict,
    Discriminator,
    Field,
    Strict,
    Tag,
    ValidationError,
    WrapValidator,
)
from pydantic.dataclasses import dataclass as validated

from everstep.elastic.config.base import LONGEST_SECONDS
from everstep.elastic.config.yaml_file import as_number, shown


class FaultsError(ValueError):
    """A faults file is invalid. The message has one line per problem."""


class FaultPhase(StrEnum):
    """The part of a step or of a recovery in which a fault fires."""

    FORWARD = "forward"
    """Before the first microbatch."""
    BACKWARD = "backward"
    """Halfway through the last backward pass, while gradient buckets are being reduced."""
    GRAD_SYNC = "grad_sync"
    """Before the optimizer step, or before a guest sends its gradients."""
    VOTE = "vote"
    """Between two iterations, while the snapshot is being copied, or when a guest starts to wait
    for the next one."""
    OPTIMIZER = "optimizer"
    """After the optimizer step, or after a guest has sent its gradients."""
    CHECKPOINT = "checkpoint"
    """In the first save at or after `at_step`. The argument `during` chooses the moment: `staging`
    (the default) before the save, `writing` before the tracker file is written, or `sealed` after
    that. In a guest, the fault waits until the replica is back at full TP."""
    REBUILD = "rebuild"
    """In the first recovery at or after `at_step`, before the model is built. `at_step: 0` includes
    the job's first start."""
    RESHARD = "reshard"
    """In the first recovery at or after `at_step`, before the snapshot is loaded or a guest
    connects to the full replicas. `at_step: 0` includes the job's first start."""
    EVALUATION = "evaluation"
    """In the first evaluation at or after `at_step`. In a guest, the fault waits until the replica
    is back at full TP."""


class SaveMoment(StrEnum):
    """The part of a save in which a fault of the phase `checkpoint` fires."""

    STAGING = "staging"
    """The save has not begun."""
    WRITING = "writing"
    """The tracker file is about to be written."""
    FINALIZING = "sealing"
    """Another name for the moment `writing`."""
    FINALIZED = "sealed"
    """The checkpoint is complete."""


class FaultInjection(StrEnum):
    """The kind of an injected fault, which says what happens to the target."""

    SIGKILL = "sigkill"
    """The target process is killed with SIGKILL. A killed key-value store restarts after 2 s, or
    after the argument `seconds`."""
    SIGSTOP = "sigstop"
    """The target process is stopped with SIGSTOP. A stopped controller, agent or store continues
    after 2 s, or after the argument `seconds`."""
    EXIT = "exit"
    """The worker process exits with the status in the argument `code`, which is 1 by default."""
    RAISE = "raise"
    """The worker's training thread raises an exception."""
    SLOW = "slow"
    """The worker becomes a straggler. With `seconds: 1`, it pauses once. With `factor: 1.3`, its
    forward passes take that many times as long until the fault is healed."""
    PARTITION = "partition"
    """The target node is cut off from the other nodes and the store. The partition ends at
    `heal_at_step` or after the argument `seconds`. Without either, it lasts for the rest of the
    run.

    It uses temporary network namespaces, which need iproute2, util-linux, and either root or
    `unshare --map-root-user everstep ...`. To inject one into a running job, start that with
    faults.partitions."""
    DISK_FULL = "disk_full"
    """The disk is full. The target is the component `checkpoints` or `journal`, whose files cannot
    be written for `seconds`, or `count` times.

    Like the other faults of `checkpoints`, it acts when Python opens a file, and a `pattern` such
    as `*.distcp` limits it to some files. It begins with an iteration, a save or a start of the
    ranks, and lasts through restarts of the whole job unless it is healed."""
    DISK_SLOW = "disk_slow"
    """The disk stalls for the required argument `seconds`. The target is the component
    `checkpoints` or `journal`, and with `count`, that many files each take so long to open."""
    DISK_UNREADABLE = "disk_unreadable"
    """Reads of the component `checkpoints` fail with an I/O error for `seconds`, or `count` times.
    The files stay intact."""
    BITFLIP = "bitflip"
    """One bit of a master weight flips between two iterations, which simulates silent data
    corruption. The argument `bit` is from 0 to 31. A guest has no master weights.

    With `probability: 0.1`, the bit flips instead in one element of every tenth matrix product that
    Transformer Engine computes on the GPU, until the fault is healed. `seed` chooses other draws.
    That needs bfloat16, float16 or FP8, and no CUDA graph. The wrong products do reach the weights.

    With `state: product`, the GPU fails its burn-in matmul test regardless of `at_step`, and `heal`
    does not return it to the job."""
    NAN_LOSS = "nan_loss"
    """The model returns NaN in one forward pass of the target GPU. With `persistent: true`, it does
    so in every forward pass until the GPU is removed, and with `probability: 0.01`, in one
    microbatch in a hundred. `seed` chooses other draws. With `gradients_only: true`, the loss stays
    right, and the backward pass goes wrong instead."""
    SPIKE = "spike"
    """The model's output on the target GPU is multiplied by the required argument `factor`, such as
    1e5. The other arguments are those of `nan_loss`, so `factor: 1e12` with `gradients_only: true`
    gives a huge gradient norm and a normal loss. No matrix product is wrong, so nothing proves the
    GPU faulty, and the spike is reported and trained on."""
    XID = "xid"
    """The GPU reports the XID error in the required argument `code`, such as 95. If the target is a
    node, an NVSwitch reports a fatal error, which removes the node. An injected XID 79 removes only
    its GPU, whereas a real one removes the node."""
    ECC = "ecc"
    """The GPU reports a memory error that could not be remapped."""
    NVLINK = "nvlink"
    """The GPU reports that an NVLink is down. After 2 s the GPU counts as degraded, and is replaced
    only if the job has a spare."""
    THERMAL = "thermal"
    """The GPU reports that it is too hot. After 15 s the GPU counts as degraded, and is replaced
    only if the job has a spare."""
    NIC_DOWN = "nic_down"
    """The GPU's network adapter is reported as down, which counts as a failure after 3 s."""
    SEGFAULT = "segfault"
    """The worker process crashes with a segmentation fault."""
    ABORT = "abort"
    """The worker process aborts with SIGABRT."""
    OOM = "oom"
    """The worker requests more memory than its host has."""
    LOCK_GIL = "lock_gil"
    """The worker hangs in native code while it holds Python's global interpreter lock."""
    EXCEPTION_IN_THREAD = "exception_in_thread"
    """A background thread of the worker raises an exception."""
    NOFILE = "nofile"
    """The worker reaches its limit of open files, and cannot open any more."""
    STUCK = "stuck"
    """The worker's training thread hangs, but does not hold Python's global interpreter lock. A
    hang between iterations is detected late, so give it a phase such as `forward`."""


RECOVERY_PHASES: Final = (FaultPhase.REBUILD, FaultPhase.RESHARD)
"""The fault phases that occur only in a recovery, which another fault has to cause."""
COMPONENT_KINDS: Final = (FaultInjection.SIGKILL, FaultInjection.SIGSTOP)
NUMERICAL_FAULTS: Final = (FaultInjection.NAN_LOSS, FaultInjection.SPIKE)
"""The fault kinds that corrupt the loss and the gradients of a GPU."""
HARDWARE_FAULTS: Final = (
    FaultInjection.XID,
    FaultInjection.ECC,
    FaultInjection.NVLINK,
    FaultInjection.THERMAL,
    FaultInjection.NIC_DOWN,
)
HARMLESS: Final = (FaultInjection.SLOW, FaultInjection.DISK_FULL)
PRODUCT: Final = "product"
PHASES = ", ".join(FaultPhase)
NAMES = ", ".join(FaultInjection)
NO_OTHERS: Final = ConfigDict(extra="forbid")


def or_explain(requirement: str) -> WrapValidator:
    """Return a validator whose error names the rejected value and the `requirement`.

    The requirement is a clause that starts with "must". A quoted number counts as a number, as in
    a job file.
    """

    def check(value: object, handler: Callable[[object], object]) -> object:
        try:
            return handler(as_number(value) if isinstance(value, str) else value)
        except ValidationError:
            raise ValueError(f"The value is {shown(value)}, but it {requirement}.") from None

    return WrapValidator(check)


# Strict, because Python would accept YAML's true as an int.
Whole = Annotated[
    int,
    Strict(),
    Field(ge=0, le=10**9),
    or_explain("must be a whole number from 0 to 1,000,000,000"),
]
Number = Annotated[float, Strict(), Field(allow_inf_nan=False, le=LONGEST_SECONDS)]
SECONDS: Final = "must be a number of seconds"


@validated(frozen=True, slots=True, config=NO_OTHERS)
class SlotTarget:
    """A fault's target that is one worker, given by its replica, TP rank and pipeline stage."""

    replica: Whole
    slot: Whole
    stage: Whole = 0


@validated(frozen=True, slots=True, config=NO_OTHERS)
class NodeTarget:
    """A fault's target that is all workers of one node."""

    node: Whole


class Component(StrEnum):
    """A part of the runtime that a fault can target.

    CONTROLLER, AGENT and STORE are separate processes only in a run with etcd. JOB means all
    processes at once. CHECKPOINTS are the files under Megatron's --save, and JOURNAL includes
    steps.jsonl.
    """

    CONTROLLER = "controller"
    AGENT = "agent"
    STORE = "store"
    JOB = "job"
    CHECKPOINTS = "checkpoints"
    JOURNAL = "journal"


@validated(frozen=True, slots=True, config=NO_OTHERS)
class ComponentTarget:
    """A fault's target that is a part of the runtime. For an agent, `node` says which one."""

    component: Annotated[Component, or_explain(f"must be one of {', '.join(Component)}")]
    node: Whole | None = None

    def __str__(self) -> str:
        return self.component if self.node is None else f"{self.component} of node{self.node}"


TARGETS: Final = {
    "slot": SlotTarget,
    "node": NodeTarget,
    "component": ComponentTarget,
}
"""The classes of fault targets, by the field that identifies each in a faults file. If several
match, the last one wins."""


def _target_kind(value: object) -> str | None:
    """Return which kind of fault target (a key of TARGETS) a mapping is, or None for no mapping."""
    if not isinstance(value, dict):
        return None
    return next((name for name in reversed(TARGETS) if name in value), "slot")


Target: TypeAlias = Annotated[
    Annotated[SlotTarget, Tag("slot")]
    | Annotated[NodeTarget, Tag("node")]
    | Annotated[ComponentTarget, Tag("component")],
    Discriminator(
        _target_kind,
        custom_error_type="no_target",
        custom_error_message=(
            "must be {replica, slot}, {replica, stage, slot}, {node} or {component}"
        ),
    ),
]


@dataclass(frozen=True, slots=True)
class Fault:
    """One failure to inject."""

    id: int
    """The fault's number in its faults file, starting at 1."""
    at_step: Whole | None
    """The step in which the fault fires, starting at 0, or None if `at_seconds` is given. A fault
    in a recovery or a save fires in the first one at or after this step."""
    at_seconds: (
        Annotated[Number, Field(ge=0), or_explain(f"{SECONDS} from 0 to {LONGEST_SECONDS:,.0f}")]
        | None
    )
    """The seconds from the launcher's start until the fault fires, or None with `at_step`."""
    phase: Annotated[FaultPhase, or_explain(f"must be one of {PHASES}")] | None
    """The phase in which the fault fires. None means as early in the step as possible."""
    target: Target
    kind: Annotated[FaultInjection, or_explain(f"must be one of {NAMES}")]
    heal_at_step: Whole | None
    """The step from which the GPU may be used again. 0 means immediately, because only its process
    failed, and None means never in this run."""
    args: tuple[tuple[str, int | float | str], ...] = ()
    """The arguments of the fault kind, sorted by name."""

    def argument(self, name: str) -> int | float | None:
        """Return the numeric argument `name`, or None if the fault has none."""
        found = dict(self.args).get(name)
        return None if isinstance(found, str) else found

    def text(self, name: str) -> str | None:
        """Return the string argument `name`, or None if the fault has none."""
        found = dict(self.args).get(name)
        return found if isinstance(found, str) else None

    @property
    def targets_storage(self) -> bool:
        """Whether the fault targets files, in whichever process opens them."""
        storage = Component.CHECKPOINTS, Component.JOURNAL
        return isinstance(self.target, ComponentTarget) and self.target.component in storage

    @property
    def fails_burn_in(self) -> bool:
        """Whether the fault makes a GPU fail its burn-in test, before its worker joins."""
        return self.kind is FaultInjection.BITFLIP and self.text("state") == PRODUCT

    @property
    def is_persistent(self) -> bool:
        """Whether the GPU keeps computing wrong results, always or now and then, until removed."""
        return bool(self.argument("persistent") or self.argument("probability"))

    @property
    def lasts(self) -> bool:
        """Whether the GPU stays slow or faulty after the fault has fired."""
        is_slow = self.kind is FaultInjection.SLOW and self.argument("factor") is not None
        return is_slow or self.is_persistent

    @property
    def fails_worker(self) -> bool:
        """Whether the fault makes the targeted worker fail."""
        harmless = self.kind in HARMLESS
        once = self.kind in (*NUMERICAL_FAULTS, FaultInjection.BITFLIP) and not self.is_persistent
        return not (harmless or once or self.targets_storage or self.is_of_hardware)

    @property
    def may_hold_device(self) -> bool:
        """Whether the injected fault may slow down or disable a GPU until the fault is cleared."""
        if self.heal_at_step == 0:
            return False
        if isinstance(self.target, ComponentTarget):
            return self.target.component is Component.AGENT and self.kind is FaultInjection.SIGKILL
        if self.kind is FaultInjection.PARTITION:
            return self.argument("seconds") is None
        flips = self.kind is FaultInjection.BITFLIP
        return self.fails_worker or self.lasts or self.is_of_hardware or flips

    @property
    def is_of_hardware(self) -> bool:
        """Whether the node's hardware probes report the fault, so the health rules handle it."""
        return self.kind in HARDWARE_FAULTS

    @property
    def moment(self) -> SaveMoment:
        """The stage of a checkpoint save at which the fault is injected, if it targets a save."""
        return SaveMoment(self.text("during") or SaveMoment.STAGING)


def fires_once(fault: Fault) -> bool:
    """Return whether the injected fault targets one worker or the storage."""
    return isinstance(fault.target, SlotTarget) or fault.targets_storage


def without_fired(faults: Iterable[Fault], fired: Collection[int]) -> list[Fault]:
    """Return the faults that may still fire, given the ids of those that have fired."""
    return [fault for fault in faults if fault.id not in fired or not fires_once(fault)]
