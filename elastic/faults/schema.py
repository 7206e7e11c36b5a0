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

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, Final, TypeAlias, TypeVar

import msgspec
import yaml
from pydantic import (
    ConfigDict,
    Discriminator,
    Field,
    Strict,
    Tag,
    TypeAdapter,
    ValidationError,
    WrapValidator,
)
from pydantic.dataclasses import dataclass as validated

from everstep.elastic.checkpoint.manifest import StateKind
from everstep.elastic.config.base import LONGEST_SECONDS
from everstep.elastic.config.limits import MOST_PROBLEMS, first_problems
from everstep.elastic.config.yaml_file import YamlRefused, as_number, closest, read_yaml, shown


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


def load_faults(path: Path) -> tuple[Fault, ...]:
    """Read a faults file.

    Raises:
        FaultsError: the file holds no faults, or an entry cannot be used; one line per entry with
            a problem.
    """
    try:
        entries = read_yaml(path)
    except YamlRefused as error:
        raise FaultsError(str(error)) from None
    if entries in (None, []):
        raise FaultsError(f"{path} holds no faults; write some, or leave --faults out")
    if not isinstance(entries, list):
        raise FaultsError(
            f"{path} holds {shown(entries)}; write a list, one '- at_step: ...' a fault"
        )
    faults: list[Fault] = []
    problems: list[str] = []
    for number, entry in enumerate(entries, start=1):
        try:
            faults.append(fault_of(number, entry))
        except FaultsError as error:
            problems.append(f"fault {number}: {error}")
            if len(problems) > MOST_PROBLEMS:
                break
    if problems:
        raise FaultsError("\n".join([f"{path} cannot be used:", *first_problems(problems)]))
    return tuple(faults)


def dump_faults(faults: Iterable[Fault]) -> str:
    """A file that `load_faults` reads as these faults, for the other processes of a run."""
    entries = []
    for fault in faults:
        entry = msgspec.to_builtins(fault) | {"id": None, "args": dict(fault.args) or None}
        entries.append({name: value for name, value in entry.items() if value is not None})
    return yaml.safe_dump(entries, sort_keys=False)


Value = TypeVar("Value")
FAULT: Final = TypeAdapter(Fault)
PRODUCT: Final = "product"
IN_MEMORY: Final = (*StateKind, "gradient", PRODUCT)
CODES: Final = "must be a whole number in 1..255"
UNKNOWN: Final = ("unexpected_keyword_argument", "invalid_key")
ENTRY_FIELDS: Final = tuple(field.name for field in fields(Fault) if field.name != "id")


def _text(pattern: str, remedy: str) -> TypeAdapter[str]:
    return TypeAdapter(Annotated[str, Field(pattern=f"^({pattern})$"), or_explain(remedy)])


ARGUMENTS: Final[Mapping[str, TypeAdapter[Any]]] = {
    "seconds": TypeAdapter(Annotated[Number, Field(gt=0), or_explain(f"{SECONDS} above 0")]),
    "run": TypeAdapter(
        Annotated[int, Strict(), Field(ge=1, le=9), or_explain("must be a run in 1..9")]
    ),
    # Status 0 says that nothing is wrong, and the system keeps a byte.
    "code": TypeAdapter(Annotated[int, Strict(), Field(ge=1, le=255), or_explain(CODES)]),
    "xid.code": TypeAdapter(
        Annotated[
            int,
            Strict(),
            Field(ge=1, le=999_999),
            or_explain("must be a whole number in 1..999,999"),
        ]
    ),
    "during": _text("|".join(SaveMoment), f"allowed: {', '.join(SaveMoment)}"),
    "factor": TypeAdapter(Annotated[Number, Field(gt=0), or_explain("must be a number above 0")]),
    "slow.factor": TypeAdapter(
        Annotated[Number, Field(gt=1), or_explain("must be a number above 1")]
    ),
    "persistent": TypeAdapter(Annotated[bool, or_explain("must be true or false")]),
    "state": _text("|".join(IN_MEMORY), f"allowed: {', '.join(IN_MEMORY)}"),
    "bit": TypeAdapter(
        Annotated[int, Strict(), Field(ge=0, le=31), or_explain("must be a bit in 0..31")]
    ),
    "file": _text(
        r"manifest\.json|\.metadata|s\d+-r\d+-t\d+\.(distcp|json)",
        "must be a file of a checkpoint, as manifest.json, .metadata, s0-r0-t0.distcp, "
        "s0-r0-t0.json",
    ),
    "tensor": _text(
        rf"({'|'.join(StateKind)})\..+",
        f"must be a tensor of a checkpoint: {', '.join(StateKind)}, a dot, and a parameter's name",
    ),
}


def fault_of(number: int, entry: object) -> Fault:
    """The fault of one entry of a file. Raises FaultsError."""
    if not isinstance(entry, dict):
        raise FaultsError(
            f"entry: {shown(entry)} given; must have the fields {', '.join(ENTRY_FIELDS)}"
        )
    for name in entry:
        if name not in ENTRY_FIELDS:
            raise FaultsError(_unknown(name, "entry", ENTRY_FIELDS))
    given = {name: None if entry.get(name) == "None" else entry.get(name) for name in ENTRY_FIELDS}
    if given["kind"] is None:
        raise FaultsError(f"kind: required; one of {NAMES}")
    fault = _validated(FAULT, given | {"id": number, "args": ()})
    fault = replace(fault, args=_arguments(given["args"], fault))
    if (fault.at_step is None) == (fault.at_seconds is None):
        found = "neither" if fault.at_step is None else "both"
        raise FaultsError(f"at_step, at_seconds: exactly one must be given, not {found}")
    row = KINDS[fault.kind]
    check = _check_writer_fault if fault.strikes_writer else row.check
    check(fault)
    if row.if_missing and fault.argument(row.arguments[0]) is None:
        raise FaultsError(f"args: {row.if_missing}")
    return replace(fault, phase=FaultPhase.CHECKPOINT) if fault.strikes_writer else fault


def _validated(adapter: TypeAdapter[Value], value: object, where: str = "") -> Value:
    """Raise FaultsError with the first problem; `where` is what pydantic has no name for."""
    try:
        return adapter.validate_python(value)
    except ValidationError as error:
        # A field that is unknown explains why another one is missing.
        found = min(error.errors(), key=lambda each: each["type"] not in UNKNOWN)
    place = found["loc"]
    # After `target`, pydantic names the kind of target.
    where = where or ".".join(map(str, place[:1] + place[2:]))
    match found["type"]:
        case "value_error":
            raise FaultsError(f"{where}: {found['ctx']['error']}")
        case "missing":
            raise FaultsError(f"{where}: required; a whole number from 0")
        case "no_target":
            raise FaultsError(f"{where}: {shown(found['input'])} given; {found['msg']}")
        case _:
            names = [field.name for field in fields(TARGETS[str(place[1])])]
            raise FaultsError(_unknown(place[-1], "target", names))


def _unknown(name: object, where: str, allowed: Sequence[str]) -> str:
    nearest = closest(str(name), allowed)
    hint = f" did you mean {nearest}?" if nearest is not None else ""
    return f"{shown(name)}: no such field of the {where};{hint} allowed: {', '.join(allowed)}"


def _check_process(fault: Fault) -> None:
    if isinstance(fault.target, SampleTarget):
        raise FaultsError(
            f"target: samples cannot be struck by {fault.kind}; "
            f"allowed: {', '.join(NUMERICAL_FAULTS)}"
        )
    if isinstance(fault.target, ComponentTarget):
        _check_component_fault(fault, fault.target)


def _check_training(fault: Fault) -> None:
    _check_process(fault)
    if fault.moment is not SaveMoment.STAGING:
        raise FaultsError(
            f"args.during: {fault.kind} is for the thread that trains, which does not write; write "
            "staging, or leave it out"
        )


def _check_slow(fault: Fault) -> None:
    _check_training(fault)
    if (fault.argument("seconds") is None) == (fault.argument("factor") is None):
        raise FaultsError(f"args: slow {HOW_LONG}, or else {{factor: 1.3}} until it heals")
    if fault.argument("factor") and fault.heal_at_step == 0:
        raise FaultsError("heal_at_step: 0 would end it at once; write a later step, or none")


def _check_partition(fault: Fault) -> None:
    _check_process(fault)
    if not isinstance(fault.target, NodeTarget):
        raise FaultsError("target: a partition cuts off a node; write {node: 1}")
    if fault.phase is not None:
        raise FaultsError("phase: a node is cut off between steps; leave it out")
    if fault.heal_at_step == 0 or (fault.args and fault.heal_at_step is not None):
        raise FaultsError(
            "heal_at_step: a partition lasts until the others have committed this step, which "
            "is after at_step, or for args.seconds, or without both for the rest of the run"
        )


def _check_bytes(fault: Fault) -> None:
    if fault.fills_scratch:
        return
    if fault.kind is not FaultInjection.BITFLIP or not isinstance(fault.target, SlotTarget):
        raise FaultsError(
            f"target: {fault.kind} is for what is written of checkpoints; write "
            "{component: writer}"
        )
    if fault.phase is not None or fault.heal_at_step is not None:
        raise FaultsError("phase, heal_at_step: a bit flips between two steps; leave them out")


def _check_writer_fault(fault: Fault) -> None:
    allowed = (*COMPONENT_KINDS, *(kind for kind in KINDS if KINDS[kind].check is _check_bytes))
    if fault.kind not in allowed:
        raise FaultsError(
            f"kind: {fault.kind} cannot strike the writer; allowed: {', '.join(allowed)}"
        )
    if fault.phase not in (None, FaultPhase.CHECKPOINT):
        raise FaultsError("phase: the writer has no part in a step; leave it out")
    if fault.heal_at_step is not None:
        raise FaultsError("heal_at_step: a writer is replaced at once; leave it out")
    if fault.moment is SaveMoment.STAGING:
        raise FaultsError("args.during: the writer does not copy state; write writing or sealing")


def _check_numerical_faults(fault: Fault) -> None:
    if not isinstance(fault.target, SlotTarget | SampleTarget):
        raise FaultsError(
            f"target: {fault.kind} strikes a device or samples; write {{replica, slot}} or "
            "{samples: [3]}"
        )
    if fault.phase not in (None, FaultPhase.FORWARD):
        raise FaultsError(f"phase: {fault.kind} strikes in the forward pass; leave it out")
    if fault.heal_at_step is not None and not fault.fails_worker:
        raise FaultsError(
            "heal_at_step: nothing is lost by this fault; leave it out, or write args: "
            "{persistent: true} for a device"
        )


def _check_hardware(fault: Fault) -> None:
    of_node = fault.kind is FaultInjection.XID and isinstance(fault.target, NodeTarget)
    if not (of_node or isinstance(fault.target, SlotTarget)):
        allowed = " or {node}" if fault.kind is FaultInjection.XID else ""
        raise FaultsError(
            f"target: {fault.kind} strikes a device; write {{replica, slot}}{allowed}"
        )
    if fault.phase in (FaultPhase.CHECKPOINT, *RECOVERY_PHASES):
        raise FaultsError("phase: hardware fails at any time, here within a step; leave it out")


def _check_component_fault(fault: Fault, target: ComponentTarget) -> None:
    if (target.component is Component.AGENT) != (target.node is not None):
        raise FaultsError(
            "target: an agent is named with its node, {component: agent, node: 1}; all others "
            "without"
        )
    is_job = target.component is Component.JOB
    kinds = (FaultInjection.SIGKILL,) if is_job else COMPONENT_KINDS
    if fault.kind not in kinds:
        raise FaultsError(
            f"kind: {fault.kind} cannot strike the {target}; allowed: {', '.join(kinds)}"
        )
    if fault.phase is not None:
        raise FaultsError(f"phase: the {target} has no part in a step; leave it out")


def _arguments(value: object, fault: Fault) -> tuple[tuple[str, int | float | str], ...]:
    if value is None:
        return ()
    if not isinstance(value, dict):
        raise FaultsError(f"args: {shown(value)} given; write name: value pairs")
    allowed = _arguments_of(fault)
    kind, target = fault.kind, fault.target
    for name in value:
        if name not in allowed:
            what = f"{kind} of the {target}" if isinstance(target, ComponentTarget) else kind
            remedy = f"allowed: {', '.join(allowed)}" if allowed else "leave args out"
            raise FaultsError(f"args.{name}: {what} has no such argument; {remedy}")
    return tuple(
        (
            name,
            _validated(
                ARGUMENTS.get(f"{kind}.{name}", ARGUMENTS[name]), value[name], f"args.{name}"
            ),
        )
        for name in sorted(value)
    )


def _arguments_of(fault: Fault) -> tuple[str, ...]:
    """The names of the arguments that such a fault may have."""
    row = KINDS[fault.kind]
    match fault.kind, fault.target:
        case FaultInjection.BITFLIP, SlotTarget():
            return "state", "bit"
        case kind, SampleTarget() if kind in NUMERICAL_FAULTS:
            return tuple(name for name in row.arguments if name != "persistent")
        case _ if fault.strikes_writer and row.check not in (_check_bytes, _check_numerical_faults):
            return ("during",)
        case (FaultInjection.SIGSTOP, ComponentTarget()) | (
            FaultInjection.SIGKILL,
            ComponentTarget(Component.STORE),
        ):
            return ("seconds",)
        case _ if row.is_timed and fault.phase is FaultPhase.CHECKPOINT:
            return *row.arguments, "during"
        case _, SlotTarget() if row.is_timed and fault.phase not in RECOVERY_PHASES:
            return *row.arguments, "run"
        case _:
            return row.arguments


@dataclass(frozen=True, slots=True)
class Kind:
    """What a file may say about a kind of fault.

    Attributes:
        check: raises FaultsError if target, phase and healing do not fit the kind. Faults of the
            writer have one check for all kinds.
        arguments: their names; `_arguments_of` has the targets that take other ones.
        if_missing: the message if the first argument is left out; empty if it may be.
        is_timed: a further argument may name the run of a step, or the part of a save.
    """

    check: Callable[[Fault], None]
    arguments: tuple[str, ...] = ()
    if_missing: str = ""
    is_timed: bool = False


HOW_LONG: Final = "needs to know for how long; write args: {seconds: 2}"
KINDS: Final[Mapping[FaultInjection, Kind]] = {
    FaultInjection.SIGKILL: Kind(_check_process, is_timed=True),
    FaultInjection.SIGSTOP: Kind(_check_process, is_timed=True),
    FaultInjection.EXIT: Kind(_check_process, ("code",), is_timed=True),
    FaultInjection.RAISE: Kind(_check_training, is_timed=True),
    FaultInjection.SLOW: Kind(_check_slow, ("seconds", "factor"), is_timed=True),
    FaultInjection.PARTITION: Kind(_check_partition, ("seconds",), is_timed=True),
    FaultInjection.DISK_FULL: Kind(_check_bytes),
    FaultInjection.DISK_SLOW: Kind(_check_bytes, ("seconds",), f"disk_slow {HOW_LONG}"),
    FaultInjection.TORN_FILE: Kind(_check_bytes, ("file", "tensor")),
    FaultInjection.BITFLIP: Kind(_check_bytes, ("file", "tensor")),
    FaultInjection.NAN_LOSS: Kind(_check_numerical_faults, ("persistent",)),
    FaultInjection.SPIKE: Kind(
        _check_numerical_faults,
        ("factor", "persistent"),
        "spike multiplies loss and gradient; write args: {factor: 100}",
    ),
    FaultInjection.XID: Kind(
        _check_hardware, ("code",), "an XID has a number; write args: {code: 79}"
    ),
    FaultInjection.ECC: Kind(_check_hardware),
    FaultInjection.NVLINK: Kind(_check_hardware),
    FaultInjection.THERMAL: Kind(_check_hardware),
    FaultInjection.NIC_DOWN: Kind(_check_hardware),
    FaultInjection.SEGFAULT: Kind(_check_training, is_timed=True),
    FaultInjection.ABORT: Kind(_check_training, is_timed=True),
    FaultInjection.OOM: Kind(_check_training, is_timed=True),
    FaultInjection.LOCK_GIL: Kind(_check_training, is_timed=True),
    FaultInjection.EXCEPTION_IN_THREAD: Kind(_check_training, is_timed=True),
    FaultInjection.NOFILE: Kind(_check_training, is_timed=True),
    FaultInjection.STUCK: Kind(_check_training, is_timed=True),
    FaultInjection.SKIP_COLLECTIVE: Kind(_check_training, is_timed=True),
}
