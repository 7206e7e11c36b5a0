"""Simulates a pipeline's step pass by pass, as a slow reference for `elastic.planning.pace`.

Each stage runs its forward and backward passes in the order of megatron-core's schedules. A pass
starts when the stage is free and its input has arrived. Messages take no time, and a backward pass
takes twice as long as a forward pass.
"""

from __future__ import annotations

from functools import cache

from everstep.ntp.uneven.layout.micro_batches import group_size, micro_batch_sizes

_Pass = tuple[bool, int, int]
"""A pass: whether it is backward, its microbatch, and its chunk of the whole model."""


@cache
def played(paces: tuple[float, ...], samples: int, most: int = 1, chunks: int = 1) -> float:
    """Return the time of a step. `paces` has each stage's forward and backward time per sample."""
    stages = len(paces)
    sizes = micro_batch_sizes(samples, most, stages, chunks)
    sizes += [0] * (stages - len(sizes)) * (chunks > 1)
    waiting = [_order(stage, stages, len(sizes), chunks)[::-1] for stage in range(stages)]
    free, done = [0.0] * stages, dict[_Pass | None, float]({None: 0.0})
    while any(waiting):
        before = len(done)
        for stage, passes in enumerate(waiting):
            while passes and (needed := _input(passes[-1], stages * chunks)) in done:
                is_backward, number, _ = now = passes.pop()
                takes = sizes[number] * paces[stage] / chunks * (1 + is_backward) / 3
                free[stage] = done[now] = max(free[stage], done[needed]) + takes
        assert len(done) > before, "the stages wait for each other"
    return max(free)


def _order(stage: int, stages: int, count: int, chunks: int) -> list[_Pass]:
    group = group_size(count, stages) if chunks > 1 else count
    turns = [
        (number, chunk)
        for first in range(0, count, group)
        for chunk in range(chunks)
        for number in range(count)[first : first + group]
    ]
    forward = [(False, number, chunk * stages + stage) for number, chunk in turns]
    backward = [(True, number, (chunks - 1 - chunk) * stages + stage) for number, chunk in turns]
    later_stages = stages - 1 - stage
    ahead = later_stages if chunks == 1 else 2 * later_stages + (chunks - 1) * group
    passes = forward[:ahead]
    for number, backward_pass in enumerate(backward):
        passes += [*forward[ahead + number : ahead + number + 1], backward_pass]
    return passes


def _input(one_pass: _Pass, chunks: int) -> _Pass | None:
    is_backward, number, chunk = one_pass
    if not is_backward:
        return (False, number, chunk - 1) if chunk else None
    return (True, number, chunk + 1) if chunk + 1 < chunks else (False, number, chunk)
