"""The faults file: which device or node is made to fail, when, how, and when it returns.

Theory of operation. A faults file is a YAML list; `load_faults` turns each entry into a frozen
`Fault`, numbered from 1 by its place in the file, so a message about fault 3 is about the third
entry. A fault only describes; the launcher decides who carries it out. Pydantic checks the fields
of an entry by their annotations, and plain functions how they fit together; `elastic.faults.checks`
makes the checks that need the run. All wrong entries are reported at once, each with the field and
what is allowed.

`KINDS` has a row for each kind: how its target and time are checked, and which arguments it takes.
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
    """A faults file cannot be used; the message has one line per problem."""


class FaultPhase(StrEnum):
    """The part of a step, or of a recovery, in which a fault strikes."""

    FORWARD = "forward"
    BACKWARD = "backward"
    GRAD_SYNC = "grad_sync"
    VOTE = "vote"
    OPTIMIZER = "optimizer"
    GATHER = "gather"
    """The begin of a step, when parameters come from the owners of the optimizer's state."""
    CHECKPOINT = "checkpoint"
    REBUILD = "rebuild"
    RESHARD = "reshard"
    DISPATCH = "dispatch"
    """While tokens are on their way to the experts of a team."""
    KEYS = "keys"
    """While the keys of a shared sequence are gathered."""
    EVALUATION = "evaluation"
    """In an evaluation of Megatron's loop."""


class SaveMoment(StrEnum):
    """The part of a save in which a fault of the phase `CHECKPOINT` strikes.

    STAGING: the worker begins to copy its state. WRITING: its share is being written. SEALING: its
    share is written, and there is no manifest yet. SEALED: the checkpoint is complete.
    """

    STAGING = "staging"
    WRITING = "writing"
    FINALIZING = "sealing"
    FINALIZED = "sealed"


class FaultInjection(StrEnum):
    """What is done to the target."""

    SIGKILL = "sigkill"
    SIGSTOP = "sigstop"
    EXIT = "exit"
    RAISE = "raise"
    SLOW = "slow"
    PARTITION = "partition"
    DISK_FULL = "disk_full"
    DISK_SLOW = "disk_slow"
    TORN_FILE = "torn_file"
    BITFLIP = "bitflip"
    NAN_LOSS = "nan_loss"
    SPIKE = "spike"
    XID = "xid"
    ECC = "ecc"
    NVLINK = "nvlink"
    THERMAL = "thermal"
    NIC_DOWN = "nic_down"
    SEGFAULT = "segfault"
    ABORT = "abort"
    OOM = "oom"
    LOCK_GIL = "lock_gil"
    EXCEPTION_IN_THREAD = "exception_in_thread"
    NOFILE = "nofile"
    STUCK = "stuck"
    SKIP_COLLECTIVE = "skip_collective"


RECOVERY_PHASES: Final = (FaultPhase.REBUILD, FaultPhase.RESHARD)
"""Phases of a change of generation; some other fault has to cause one."""
COMPONENT_KINDS: Final = (FaultInjection.SIGKILL, FaultInjection.SIGSTOP)
DAMAGES: Final = (FaultInjection.TORN_FILE, FaultInjection.BITFLIP)
"""What is done to the stored bytes of a checkpoint."""
NUMERICAL_FAULTS: Final = (FaultInjection.NAN_LOSS, FaultInjection.SPIKE)
"""What a device, or bad samples, make of a loss and its gradient."""
HARDWARE_FAULTS: Final = (
    FaultInjection.XID,
    FaultInjection.ECC,
    FaultInjection.NVLINK,
    FaultInjection.THERMAL,
    FaultInjection.NIC_DOWN,
)
HARMLESS: Final = (FaultInjection.SLOW, FaultInjection.SKIP_COLLECTIVE, FaultInjection.DISK_FULL)
PRODUCT: Final = "product"
PHASES, NAMES = ", ".join(FaultPhase), ", ".join(FaultInjection)
NO_OTHERS: Final = ConfigDict(extra="forbid")


def or_explain(remedy: str) -> WrapValidator:
    """The message about a value that is refused: what was given, and `remedy`.

    A number is one in quotes too, as in a job.
    """

    def check(value: object, handler: Callable[[object], object]) -> object:
        try:
            return handler(as_number(value) if isinstance(value, str) else value)
        except ValidationError:
            raise ValueError(f"{shown(value)} given; {remedy}") from None

    return WrapValidator(check)


# Strict, as YAML's true is an int to Python, but not to whoever wrote it.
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
    """The worker in one slot of one replica's stage."""

    replica: Whole
    slot: Whole
    stage: Whole = 0


@validated(frozen=True, slots=True, config=NO_OTHERS)
class NodeTarget:
    """Every worker of one node."""

    node: Whole


@validated(frozen=True, slots=True, config=NO_OTHERS)
class SampleTarget:
    """These samples of the global batch, whoever computes them: bad data."""

    samples: Annotated[
        tuple[Whole, ...], Field(min_length=1), or_explain("must be a list of samples, as [3]")
    ]


class Component(StrEnum):
    """Processes of the runtime itself.

    CONTROLLER, AGENT and STORE exist as such in a run with etcd. WRITER is the process that writes
    checkpoints beside the first worker of the plan, and writes their manifests too. JOB: all
    processes at once.
    """

    CONTROLLER = "controller"
    AGENT = "agent"
    STORE = "store"
    WRITER = "writer"
    JOB = "job"


@validated(frozen=True, slots=True, config=NO_OTHERS)
class ComponentTarget:
    """The component; of several agents that of `node`."""

    component: Annotated[Component, or_explain(f"allowed: {', '.join(Component)}")]
    node: Whole | None = None

    def __str__(self) -> str:
        return self.component if self.node is None else f"{self.component} of node{self.node}"


TARGETS: Final = {
    "slot": SlotTarget,
    "node": NodeTarget,
    "component": ComponentTarget,
    "samples": SampleTarget,
}
"""The field that tells a target from the others, most telling last."""


def _target_kind(value: object) -> str | None:
    """Which of TARGETS a mapping describes; None for anything else."""
    if not isinstance(value, dict):
        return None
    return next((name for name in reversed(TARGETS) if name in value), "slot")


Target: TypeAlias = Annotated[
    Annotated[SlotTarget, Tag("slot")]
    | Annotated[NodeTarget, Tag("node")]
    | Annotated[ComponentTarget, Tag("component")]
    | Annotated[SampleTarget, Tag("samples")],
    Discriminator(
        _target_kind,
        custom_error_type="no_target",
        custom_error_message=(
            "write {replica, slot}, {replica, stage, slot}, {node}, {component} or {samples}"
        ),
    ),
]


@dataclass(frozen=True, slots=True)
class Fault:
    """One failure to inject.

    Attributes:
        id: number of the entry in its file, from 1.
        at_step: step in which it strikes, from 0; in a phase of a recovery, the least step
            that the generation may begin with; in a save, the least step that is saved; None when
            `at_seconds` is given.
        at_seconds: seconds after the launcher started; None when `at_step` is given.
        phase: part of a step or of a recovery in which it strikes; None: any of a step, as early
            as possible.
        target: whom it strikes.
        kind: what is done.
        heal_at_step: step from which the device may be used again; 0: at once, as only its process
            failed; None: never in this run.
        args: arguments of the kind, sorted by name.
    """

    id: int
    at_step: Whole | None
    at_seconds: (
        Annotated[Number, Field(ge=0), or_explain(f"{SECONDS} from 0 to {LONGEST_SECONDS:,.0f}")]
        | None
    )
    phase: Annotated[FaultPhase, or_explain(f"allowed: {PHASES}")] | None
    target: Target
    kind: Annotated[FaultInjection, or_explain(f"allowed: {NAMES}")]
    heal_at_step: Whole | None
    args: tuple[tuple[str, int | float | str], ...] = ()

    def argument(self, name: str) -> int | float | None:
        """The number of this name; None if the file gives none."""
        found = dict(self.args).get(name)
        return None if isinstance(found, str) else found

    def text(self, name: str) -> str | None:
        """The text of this name; None if the file gives none."""
        found = dict(self.args).get(name)
        return found if isinstance(found, str) else None

    @property
    def strikes_writer(self) -> bool:
        """Whether it is for a writer of checkpoints, and fails no worker."""
        return self.target == ComponentTarget(Component.WRITER)

    @property
    def fills_scratch(self) -> bool:
        """Whether it is for the next save to the disk of a node."""
        return self.kind is FaultInjection.DISK_FULL and isinstance(self.target, NodeTarget)

    @property
    def spoils_products(self) -> bool:
        """Whether it makes a device fail the checks before its worker takes part."""
        return self.kind is FaultInjection.BITFLIP and self.text("state") == PRODUCT

    @property
    def is_persistent(self) -> bool:
        """Whether a device computes wrongly until it is taken out, and not only once."""
        return bool(self.argument("persistent"))

    @property
    def lasts(self) -> bool:
        """Whether the device stays slow or wrong once it was struck."""
        is_slow = self.kind is FaultInjection.SLOW and self.argument("factor") is not None
        return is_slow or self.is_persistent

    @property
    def fails_worker(self) -> bool:
        """Whether the worker that it strikes fails of it."""
        harmless = self.kind in HARMLESS or isinstance(self.target, SampleTarget)
        once = self.kind in (*NUMERICAL_FAULTS, FaultInjection.BITFLIP) and not self.is_persistent
        return not (harmless or once or self.strikes_writer or self.is_of_hardware)

    @property
    def may_hold_device(self) -> bool:
        """Whether a device that it has struck may stay out or slow, until the fault is healed."""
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
        """Whether the probes of the node report it; what follows is up to the rules for that."""
        return self.kind in HARDWARE_FAULTS

    @property
    def moment(self) -> SaveMoment:
        """When in a save it strikes, if it does in one."""
        if self.kind in DAMAGES:
            return SaveMoment.FINALIZED
        by_default = SaveMoment.WRITING if self.strikes_writer else SaveMoment.STAGING
        return SaveMoment(self.text("during") or by_default)


def strikes_one(fault: Fault) -> bool:
    """Whether nobody else is struck once one was; a fault of a node strikes all its workers."""
    return isinstance(fault.target, SlotTarget) or fault.strikes_writer


def without_struck(faults: Iterable[Fault], struck: Collection[int]) -> list[Fault]:
    """The faults that may still strike."""
    return [fault for fault in faults if fault.id not in struck or not strikes_one(fault)]
