"""The sizes that a job's guests may have, and which of them train most. Pure."""

from __future__ import annotations

from collections.abc import Collection

from everstep.elastic.planning.costs.guest_costs import (
    guest_size,
    pace,
    transfer_time,
)
from everstep.elastic.planning.costs.memory import guest_memory_problem, guest_recomputation
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.shape.model_sizes import GuestSize

JOB_WIDE_LINK = 30 / (50_000 * 3600)
"""The throughput that guests with fewer stages cost for each GPU of the job. Their link spans all
ranks, and is assumed to add 30 s to a recovery, of which Llama 3 had one in 50,000 GPU-hours."""


def sizes_at(shape: JobShape, degrees: Collection[int]) -> list[GuestSize]:
    """Return the sizes with these TP degrees, the largest first."""
    rules = shape.megatron
    together = rules.replicas_together
    replicas = range(rules.context, together + 1, rules.context)
    sizes = {guest_size(shape, count, degree) for count in replicas for degree in degrees}
    sizes.discard(guest_size(shape, together, shape.tensor))
    for stages in range(1, shape.stages) if _may_be_shorter(shape) else ():
        for degree in degrees:
            size = guest_size(shape, together, degree, stages)
            # Without virtual stages it is slower, but keeps fewer activations.
            sizes |= {size, size._replace(chunks=1)}
    return sorted(sizes, key=lambda it: (it.gpus, it.stages, it.degree, it.chunks), reverse=True)


def _may_be_shorter(shape: JobShape) -> bool:
    rules = shape.megatron
    if rules.model is None or (rules.guests is not None and rules.guests.why_same_stages):
        return False
    could_pay = JOB_WIDE_LINK * shape.workers < rules.replicas_together / shape.replicas
    return could_pay or rules.keeps_every_guest


def fitting_sizes(shape: JobShape) -> list[list[GuestSize]]:
    """Return the allowed sizes that fit into memory: those with the job's stages, and then all.

    Guests are formed greedily, and fewer stages have a `price`, so either list may be better.
    """
    guests = shape.megatron.guests
    allowed = sizes_at(shape, guests.degrees if guests else ())
    fitting = [size for size in allowed if not guest_memory_problem(shape, size)]
    as_long = [size for size in fitting if size.stages == shape.stages]
    lists = [fitting] if as_long == fitting else [as_long, fitting]
    return [sizes for sizes in lists if sizes]


def price(shape: JobShape, guests: Collection[GuestSize]) -> float:
    """Return the throughput that these guests must add to be worth running."""
    has_shorter = any(guest.stages < shape.stages for guest in guests)
    of_link = JOB_WIDE_LINK * shape.workers if has_shorter else 0.0
    return shape.rules.least_gain / shape.replicas * len(guests) + of_link


def best_first(shape: JobShape, whole: int, sizes: Collection[GuestSize]) -> list[GuestSize]:
    """Sort the sizes of a guest beside `whole` full replicas from best to worst."""
    rules = shape.megatron
    paces = {size: pace(shape, size, guest_recomputation(shape, size)) for size in sizes}
    if rules.keeps_every_guest:
        return sorted(sizes, key=lambda s: (s.gpus, s.stages, s.replicas / paces[s]), reverse=True)
    total = shape.global_batch_size // shape.micro_batch_size * rules.context

    def microbatches(size: GuestSize) -> float:
        """Estimate the microbatches per step of a guest of this size."""
        step = total / (whole + size.replicas / paces[size]) + (shape.stages - 1) / shape.chunks
        computing = step - transfer_time(shape, size, whole, 1)
        return size.replicas * (computing / paces[size] - size.bubble)

    return sorted(sizes, key=microbatches, reverse=True)
