"""Parsing and validation of one entry of a faults file.

Pydantic checks each field by its annotation, and plain functions check that the fields fit
together. `KINDS` has a row for each fault kind, with its check and its arguments.
"""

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

from everstep.elastic.config.yaml_file import closest, shown, shown_key
from everstep.elastic.faults.schema import (
    COMPONENT_KINDS,
    NAMES,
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
    SaveMoment,
    SlotTarget,
    Whole,
    or_explain,
)

Value = TypeVar("Value")
FAULT: Final = TypeAdapter(Fault)
STATES: Final = ("master", PRODUCT)
NUMERICAL_ARGUMENTS: Final = ("persistent", "probability", "seed", "gradients_only")
STORAGE_ARGUMENTS: Final = ("seconds", "count", "pattern")
UNKNOWN: Final = ("unexpected_keyword_argument", "invalid_key")
ENTRY_FIELDS: Final = tuple(field.name for field in fields(Fault) if field.name != "id")


def _text(pattern: str, requirement: str) -> TypeAdapter[str]:
    return TypeAdapter(Annotated[str, Field(pattern=f"^({pattern})$"), or_explain(requirement)])


def _whole(least: int, most: int, what: str = "a whole number") -> TypeAdapter[int]:
    explained = or_explain(f"must be {what} from {least} to {most:,}")
    return TypeAdapter(Annotated[int, Strict(), Field(ge=least, le=most), explained])


ARGUMENTS: Final[Mapping[str, TypeAdapter[Any]]] = {
    "seconds": TypeAdapter(Annotated[Number, Field(gt=0), or_explain(f"{SECONDS} above 0")]),
    "run": _whole(1, 9),
    "count": _whole(1, 1000),
    "pattern": _text("[^/]+", "must be a pattern of file names, such as *.distcp"),
    # Exit status 0 means success, and the system keeps only one byte of the status.
    "code": _whole(1, 255),
    "xid.code": _whole(1, 999_999),
    "during": _text("|".join(SaveMoment), f"must be one of {', '.join(SaveMoment)}"),
    "factor": TypeAdapter(
        Annotated[
            float,
            Strict(),
            Field(gt=0, le=1e30),
            or_explain("must be a number above 0, and at most 1e30"),
        ]
    ),
    "slow.factor": TypeAdapter(
        Annotated[Number, Field(gt=1), or_explain("must be a number above 1")]
    ),
    "persistent": TypeAdapter(Annotated[bool, or_explain("must be true or false")]),
    "probability": TypeAdapter(
        Annotated[Number, Field(gt=0, le=1), or_explain("must be a number above 0, and at most 1")]
    ),
    "seed": TypeAdapter(Whole),
    "gradients_only": TypeAdapter(Annotated[bool, or_explain("must be true or false")]),
    "state": _text("|".join(STATES), f"must be one of {', '.join(STATES)}"),
    "bit": _whole(0, 31, "a bit index"),
}


def fault_of(number: int, entry: object) -> Fault:
    """Parse one entry of a faults file into the fault with this `number`. Raises FaultsError."""
    if not isinstance(entry, dict):
        raise FaultsError(
            f"The entry is {shown(entry)}, but it must be a mapping with the fields "
            f"{', '.join(ENTRY_FIELDS)}."
        )
    for name in entry:
        if name not in ENTRY_FIELDS:
            raise FaultsError(_unknown(name, "entry", ENTRY_FIELDS))
    given = {name: None if entry.get(name) == "None" else entry.get(name) for name in ENTRY_FIELDS}
    if given["kind"] is None:
        raise FaultsError(f"kind: This field is required. Use one of {NAMES}.")
    fault = _validated(FAULT, given | {"id": number, "args": ()})
    fault = replace(fault, args=_arguments(given["args"], fault))
    if (fault.at_step is None) == (fault.at_seconds is None):
        found = "Neither field is" if fault.at_step is None else "Both fields are"
        raise FaultsError(f"at_step, at_seconds: {found} given. Give exactly one of them.")
    row = KINDS[fault.kind]
    if fault.targets_storage:
        _check_storage_fault(fault)
    else:
        row.check(fault)
    if row.if_missing and fault.argument(row.arguments[0]) is None:
        raise FaultsError(f"args: {row.if_missing}")
    return fault


def _validated(adapter: TypeAdapter[Value], value: object, where: str = "") -> Value:
    """Validate a value, and raise FaultsError for its first problem.

    `where` names the field if pydantic has no name for it.
    """
    try:
        return adapter.validate_python(value)
    except ValidationError as error:
        # An unknown field is reported first, because it may explain why another one is missing.
        found = min(error.errors(), key=lambda problem: problem["type"] not in UNKNOWN)
    location = found["loc"]
    # After `target`, pydantic names the kind of target.
    where = where or ".".join(map(str, location[:1] + location[2:]))
    match found["type"]:
        case "value_error":
            raise FaultsError(f"{where}: {found['ctx']['error']}")
        case "missing":
            raise FaultsError(f"{where}: This field is required. Give a whole number from 0.")
        case "no_target":
            raise FaultsError(
                f"{where}: The value is {shown(found['input'])}, but it {found['msg']}."
            )
        case _:
            names = [field.name for field in fields(TARGETS[str(location[1])])]
            raise FaultsError(_unknown(location[-1], "target", names))


def _unknown(name: object, where: str, allowed: Sequence[str]) -> str:
    nearest = closest(str(name), allowed)
    hint = f" Did you mean {nearest}?" if nearest is not None else ""
    return f"The {where} has no field {shown(name)}.{hint} Its fields are {', '.join(allowed)}."


def _check_process(fault: Fault) -> None:
    if isinstance(fault.target, ComponentTarget):
        _check_component_fault(fault, fault.target)


def _check_training(fault: Fault) -> None:
    _check_process(fault)
    if fault.moment is not SaveMoment.STAGING:
        raise FaultsError(
            f"args.during: The kind {fault.kind} fires in the training thread, which does not "
            "write checkpoints. Use staging, or omit the argument."
        )


def _check_slow(fault: Fault) -> None:
    _check_training(fault)
    if (fault.argument("seconds") is None) == (fault.argument("factor") is None):
        raise FaultsError(
            "args: The kind slow needs either seconds or factor. Use {seconds: 2} for one pause, "
            "or {factor: 1.3} for a slowdown until the fault is healed."
        )
    if fault.argument("factor") and fault.heal_at_step == 0:
        raise FaultsError(
            "heal_at_step: The value 0 would end the slowdown immediately. Use a later step, or "
            "omit the field."
        )


def _check_partition(fault: Fault) -> None:
    _check_process(fault)
    if not isinstance(fault.target, NodeTarget):
        raise FaultsError("target: A partition cuts off a node. Use a target such as {node: 1}.")
    if fault.phase is not None:
        raise FaultsError("phase: A partition starts between two steps. Omit the phase.")
    if fault.heal_at_step == 0 or (fault.args and fault.heal_at_step is not None):
        raise FaultsError(
            "heal_at_step: A partition cannot heal at step 0, or have both heal_at_step and "
            "args.seconds. Give a step after at_step, give args.seconds, or omit both to keep the "
            "partition for the rest of the run."
        )


def _check_bitflip(fault: Fault) -> None:
    if not isinstance(fault.target, SlotTarget):
        raise FaultsError("target: The kind bitflip targets a GPU. Use {replica, slot}.")
    if fault.phase is not None or (fault.heal_at_step is not None and not fault.lasts):
        raise FaultsError("phase, heal_at_step: A bit flips between two steps. Omit both fields.")
    if fault.lasts and fault.text("state"):
        raise FaultsError(
            "args.state: With a probability, bits flip in the training's products. Omit the state."
        )
    _check_seed(fault)


def _check_storage_fault(fault: Fault) -> None:
    target = fault.target
    if not (isinstance(target, ComponentTarget) and fault.targets_storage):
        raise FaultsError(
            f"target: The kind {fault.kind} affects files. Use {{component: checkpoints}}."
        )
    if target.node is not None:
        raise FaultsError(f"target: All nodes share the {target.component}. Omit the node.")
    kinds = [FaultInjection.DISK_FULL, FaultInjection.DISK_SLOW]
    if target.component is Component.CHECKPOINTS:
        kinds.append(FaultInjection.DISK_UNREADABLE)
    if fault.kind not in kinds:
        raise FaultsError(
            f"kind: The kind {fault.kind} cannot target the {target}. Use {' or '.join(kinds)}."
        )
    if fault.phase not in (None, FaultPhase.CHECKPOINT, FaultPhase.REBUILD):
        raise FaultsError(
            f"phase: A storage fault cannot begin in the phase {fault.phase}. Use checkpoint or "
            "rebuild, or omit the phase."
        )
    if fault.heal_at_step is not None:
        raise FaultsError(
            "heal_at_step: A storage fault may keep the job from reaching that step. Use "
            "args.seconds or args.count."
        )
    if not (fault.argument("seconds") or fault.argument("count")):
        raise FaultsError(
            "args: A storage fault needs an end. Add args: {seconds: 60} or args: {count: 1}."
        )


def _check_numerical_faults(fault: Fault) -> None:
    if not isinstance(fault.target, SlotTarget):
        raise FaultsError(f"target: The kind {fault.kind} targets a GPU. Use {{replica, slot}}.")
    if fault.phase not in (None, FaultPhase.FORWARD):
        raise FaultsError(
            f"phase: The kind {fault.kind} fires in the forward pass. Omit the phase."
        )
    if fault.heal_at_step is not None and not fault.fails_worker:
        raise FaultsError(
            "heal_at_step: This fault removes no GPU, so there is nothing to heal. Omit the field, "
            "or add args: {persistent: true}."
        )
    if fault.argument("probability") and fault.argument("persistent") is False:
        raise FaultsError(
            "args.persistent: A fault with a probability lasts until it is healed. Omit persistent."
        )
    _check_seed(fault)


def _check_seed(fault: Fault) -> None:
    if fault.argument("seed") is not None and not fault.argument("probability"):
        raise FaultsError("args.seed: This fault is not random. Add probability, or omit the seed.")


def _check_hardware(fault: Fault) -> None:
    of_node = fault.kind is FaultInjection.XID and isinstance(fault.target, NodeTarget)
    if not (of_node or isinstance(fault.target, SlotTarget)):
        allowed = " or {node}" if fault.kind is FaultInjection.XID else ""
        raise FaultsError(
            f"target: The kind {fault.kind} targets a GPU. Use {{replica, slot}}{allowed}."
        )
    if fault.phase in (FaultPhase.CHECKPOINT, *RECOVERY_PHASES):
        raise FaultsError(
            "phase: Hardware faults can be injected only within a step. Omit the phase."
        )


def _check_component_fault(fault: Fault, target: ComponentTarget) -> None:
    if (target.component is Component.AGENT) != (target.node is not None):
        raise FaultsError(
            "target: An agent needs a node, as in {component: agent, node: 1}. Omit the node for "
            "all other components."
        )
    is_job = target.component is Component.JOB
    kinds = (FaultInjection.SIGKILL,) if is_job else COMPONENT_KINDS
    if fault.kind not in kinds:
        raise FaultsError(
            f"kind: The kind {fault.kind} cannot target the {target}. Use {' or '.join(kinds)}."
        )
    if fault.phase is not None:
        raise FaultsError(f"phase: The {target} does not take part in a step. Omit the phase.")


def _arguments(value: object, fault: Fault) -> tuple[tuple[str, int | float | str], ...]:
    if value is None:
        return ()
    if not isinstance(value, dict):
        raise FaultsError(f"args: The value is {shown(value)}, but it must be name: value pairs.")
    allowed = _arguments_of(fault)
    kind = fault.kind
    target = fault.target
    for name in value:
        if name not in allowed:
            scope = f" for the {target}" if isinstance(target, ComponentTarget) else ""
            remedy = f"It accepts {', '.join(allowed)}." if allowed else "Omit args."
            raise FaultsError(
                f"args.{shown_key(name)}: The kind {kind} has no such argument{scope}. {remedy}"
            )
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
    """Return the names of the arguments that the fault's kind, target and phase allow."""
    row = KINDS[fault.kind]
    match fault.kind, fault.target:
        case _ if fault.targets_storage:
            return STORAGE_ARGUMENTS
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
    """The validation rules of one fault kind."""

    check: Callable[[Fault], None]
    """A function that raises FaultsError if the target, phase or `heal_at_step` does not fit the
    fault kind. The storage has one check for all kinds instead."""
    arguments: tuple[str, ...] = ()
    """The names of the fault kind's arguments. `_arguments_of` has the exceptions for some targets.
    """
    if_missing: str = ""
    """The error message if the first argument is missing. It is empty if that is allowed."""
    is_timed: bool = False
    """Whether the fault kind also accepts the argument `run` (which run of a repeated step) or
    `during` (which moment of a checkpoint save)."""


KINDS: Final[Mapping[FaultInjection, Kind]] = {
    FaultInjection.SIGKILL: Kind(_check_process, is_timed=True),
    FaultInjection.SIGSTOP: Kind(_check_process, is_timed=True),
    FaultInjection.EXIT: Kind(_check_process, ("code",), is_timed=True),
    FaultInjection.RAISE: Kind(_check_training, is_timed=True),
    FaultInjection.SLOW: Kind(_check_slow, ("seconds", "factor"), is_timed=True),
    FaultInjection.PARTITION: Kind(_check_partition, ("seconds",), is_timed=True),
    FaultInjection.DISK_FULL: Kind(_check_storage_fault, STORAGE_ARGUMENTS),
    FaultInjection.DISK_SLOW: Kind(
        _check_storage_fault,
        STORAGE_ARGUMENTS,
        "The kind disk_slow needs a duration. Add args: {seconds: 2}.",
    ),
    FaultInjection.DISK_UNREADABLE: Kind(_check_storage_fault, STORAGE_ARGUMENTS),
    FaultInjection.BITFLIP: Kind(_check_bitflip, ("state", "bit", "probability", "seed")),
    FaultInjection.NAN_LOSS: Kind(_check_numerical_faults, NUMERICAL_ARGUMENTS),
    FaultInjection.SPIKE: Kind(
        _check_numerical_faults,
        ("factor", *NUMERICAL_ARGUMENTS),
        "The kind spike needs a factor for the loss and the gradients. Add args: {factor: 100000}.",
    ),
    FaultInjection.XID: Kind(
        _check_hardware, ("code",), "The kind xid needs an XID number. Add args: {code: 95}."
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
}
