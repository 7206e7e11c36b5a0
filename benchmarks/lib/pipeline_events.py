"""A pipeline's step, played pass by pass: the slow oracle of `elastic.planning.pace`.

Each stage takes its forward and backward passes in the order of megatron-core's schedules, and
begins one when it is free and the input is there. Messages take no time, and a backward pass twice
as long as the forward one.
"""

from __future__ import annotations

from functools import cache

from everstep.ntp.layout.micro_batches import group_size, micro_batch_sizes

_Pass = tuple[bool, int, int]
"""Whether it is backward, its microbatch, and its chunk of the whole model."""


@cache
def played(paces: tuple[float, ...], samples: int, most: int = 1, chunks: int = 1) -> float:
    """The time for so many samples, where one takes `paces` in each stage, there and back."""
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
    behind = stages - 1 - stage
    ahead = behind if chunks == 1 else 2 * behind + (chunks - 1) * group
    passes = forward[:ahead]
    for number, each in enumerate(backward):
        passes += [*forward[ahead + number : ahead + number + 1], each]
    return passes


def _input(each: _Pass, chunks: int) -> _Pass | None:
    is_backward, number, chunk = each
    if not is_backward:
        return (False, number, chunk - 1) if chunk else None
    return (True, number, chunk + 1) if chunk + 1 < chunks else (False, number, chunk)
