"""The fields of `JobShape` that `everstep update` may change through Megatron's flags. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace

import msgspec

from everstep.elastic.planning.shape.job_shape import JobShape, ReplicaRange, ScriptRules


@dataclass(frozen=True, slots=True)
class _Part:
    steps: int
    global_batch_size: int
    micro_batch_size: int
    rules: ScriptRules
    scaling: ReplicaRange | None
    batch_tolerance: float = 0.0


def command_shape(shape: JobShape) -> bytes:
    """Encode the `JobShape` fields that follow from the Megatron command, for `Update.shape`."""
    rules = replace(shape.megatron, update=None)
    batch = shape.global_batch_size, shape.micro_batch_size
    part = _Part(shape.steps, *batch, rules, shape.scaling, shape.batch_tolerance)
    return msgspec.msgpack.encode(part)


def with_command(shape: JobShape, encoded: bytes) -> JobShape:
    """Return the job description `shape`, updated for a changed Megatron command.

    `encoded` is the result of `command_shape` for the changed command.
    """
    part = msgspec.msgpack.decode(encoded, type=_Part)
    own = shape.megatron
    # These fields describe this start of the job, and do not follow from the command.
    rules = replace(
        part.rules,
        first_step=own.first_step,
        saved=own.saved,
        snapshot_on_disk=own.snapshot_on_disk,
        guest_slowdown=own.guest_slowdown,
        memory=own.memory,
        fabrics=own.fabrics,
        update=own.update,
    )
    return replace(
        shape,
        steps=part.steps,
        global_batch_size=part.global_batch_size,
        micro_batch_size=part.micro_batch_size,
        megatron=rules,
        scaling=part.scaling or shape.scaling,
        batch_tolerance=part.batch_tolerance,
    )
