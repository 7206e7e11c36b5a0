"""Whether the model's state fits on a device.

Pure. A replica at a lower degree holds more on each device. A worker that stays in its place needs
no more for a change of layout than for the larger of the two (see `ntp.reshard.layout_change`); one
that goes to another place holds its old state until it has all of the new one. What counts is what
a worker keeps of the model (parameters, gradients, optimizer state), not activations:
`cluster.device_memory_bytes` must leave room for these. The messages of a change use that room,
when there are no activations.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil

from everstep.elastic.planning.job_shape import JobShape, held_share
from everstep.elastic.planning.pace import fullest_slot


@dataclass(frozen=True, slots=True)
class MemoryFit:
    """`held[degree]`: bytes that the fullest slot of a replica holds, 0 at degree 0. `limit`: bytes
    of a device, 0: unlimited."""

    held: tuple[int, ...]
    limit: int

    def fits(self, before: int, after: int) -> bool:
        """Whether workers that stay in their places can go from one degree to another.

        `before` is 0 if they hold nothing.
        """
        return not self.limit or max(self.held[before], self.held[after]) <= self.limit

    def fits_both(self, before: int, after: int) -> bool:
        """Whether a worker can go from a place at one degree to another place at the other."""
        return not self.limit or self.held[before] + self.held[after] <= self.limit

    def problem(self, degree: int) -> str:
        """Why a replica cannot have a degree, in words."""
        return (
            f"TP{degree} needs {self.held[degree]} bytes a device, above "
            f"cluster.device_memory_bytes ({self.limit})"
        )


def memory_fit(shape: JobShape) -> MemoryFit:
    """The memory that the job needs with all its replicas, and has."""
    rules, each = shape.rules, shape.rules.element_bytes
    if shape.optimizer_copies:
        share = held_share(shape.replicas, shape.optimizer_copies, shape.replicas)
        each += ceil(share * rules.part_bytes)
    held = tuple(each * _elements(shape, degree) for degree in range(1, shape.tensor + 1))
    return MemoryFit((0, *held), rules.device_memory_bytes)


def most_parts(shape: JobShape, degree: int) -> int:
    """How many parts of the optimizer's state a replica may hold at this degree; at least one."""
    rules = shape.rules
    if not rules.device_memory_bytes:
        return shape.replicas
    left = rules.device_memory_bytes / _elements(shape, degree) - rules.element_bytes
    return max(1, min(shape.replicas, int(left * shape.replicas / rules.part_bytes)))


def _elements(shape: JobShape, degree: int) -> int:
    """Those of the fullest slot of a replica."""
    return max(
        fullest_slot(shape.counts, sizes, degree) + sizes.replicated for sizes in set(shape.sizes)
    )
