"""Which validation samples a replica evaluates in a step."""

from __future__ import annotations

from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.ranges import EvenParts, Range
from everstep.trainer.config.run import TrainConfig


def validation_slices(train: TrainConfig, plan: Plan, step: int, team: int) -> list[Range]:
    """The slices of the validation samples that `team` evaluates; none unless validation is due.

    A slice has at least one microbatch for each pipeline stage, which keeps all stages busy. The
    slices are dealt to the teams by their shares of the batch.
    """
    if train.valid_every is None or (step % train.valid_every and step != train.steps - 1):
        return []
    side_by_side = plan.teams.size // plan.teams.context if plan.teams else 1
    size = train.micro_batch_size * side_by_side * plan.stages
    slices = EvenParts(train.valid_samples, max(1, train.valid_samples // size))
    shares = list(zip(map(plan.team_of, plan.rows), plan.batch_split, strict=True))
    start, stop = (
        slices.parts * sum(share for each, share in shares if each < end) // sum(plan.batch_split)
        for end in (team, team + 1)
    )
    return [Range(slices.bound(n), slices.bound(n + 1)) for n in range(start, stop)]
