"""Parsing and validation of one entry of a faults file."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Annotated, Any, Final, TypeVar

from pydantic import (
    Field,
    Strict,
    TypeAdapter,
    ValidationError,
)

from everstep.elastic.checkpoint.manifest import StateKind
from everstep.elastic.config.yaml_file import closest, shown
from everstep.elastic.faults.schema import (
    COMPONENT_KINDS,
    NAMES,
    NUMERICAL_FAULTS,
    PRODUCT,
    RECOVERY_PHASES,
    SECONDS,
    TARGETS,
    Component,
    ComponentTarget,
    Fault,
    FaultInjection,
    FaultPhase,
    FaultsError,
    NodeTarget,
    Number,
    SampleTarget,
    SaveMoment,
    SlotTarget,
    or_explain,
)

Value = TypeVar("Value")
FAULT: Final = TypeAdapter(Fault)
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
