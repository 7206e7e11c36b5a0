"""The estimated time of recomputed layers, against a walk through the interleaved schedule."""

from dataclasses import replace
from itertools import chain

import pytest
from megatron_stage import shape_of
from small_model import small_model

from everstep.elastic.planning.costs.memory import Fit
from everstep.elastic.planning.costs.timing import whole_runner
from everstep.elastic.protocol.gpu_memory import Recomputed
from everstep.elastic.protocol.interleaving import forward_order


def walked_time(stages, chunks, count, group, recomputed):
    """Each pass waits for its rank and its input. A virtual stage has two layers."""
    order, queues, last = forward_order(count, chunks, stages, group), [], stages * chunks - 1
    for rank in range(stages):
        warmup = min(len(order), 2 * (stages - 1 - rank) + (chunks - 1) * group)
        # A microbatch visits the virtual stages 0 to `last`, and then returns through them.
        forward = [(n, chunk * stages + rank, 2) for n, chunk in order]
        backward = [
            (n, last + (chunk + 1) * stages - rank, 4 + min(2, max(0, recomputed - 2 * earlier)))
            for n, chunk in order
            for earlier in [chunks - 1 - chunk]
        ]
        steady = chain(*zip(forward[warmup:], backward, strict=False))
        queues.append([*forward[:warmup], *steady, *backward[len(order) - warmup :]])
    ends, clocks = {(n, -1): 0 for n in range(count)}, [0] * stages
    while any(queues):
        for rank, queue in enumerate(queues):
            while queue and (queue[0][0], queue[0][1] - 1) in ends:
                n, visit, time = queue.pop(0)
                clocks[rank] = ends[n, visit] = max(clocks[rank], ends[n, visit - 1]) + time
    return max(clocks) / (6 * chunks)


@pytest.mark.parametrize("layers", [0, 1, 2, 3, 6])
@pytest.mark.parametrize(
    ("stages", "chunks", "count"), [(8, 8, 25), (8, 5, 33), (4, 3, 13), (6, 7, 18)]
)
def test_the_estimate_counts_the_stalls_behind_a_slower_virtual_stage(
    stages, chunks, count, layers
):
    model = small_model(1, layers=2 * stages * chunks)
    shape = replace(shape_of(1, stages, microbatch_group=stages, model=model), chunks=chunks)
    run = whole_runner(shape, 2, [Fit(Recomputed(layers=layers), 99)]).run(count)
    walked = walked_time(stages, chunks, count, run.group or stages, layers)
    assert run.time == pytest.approx(walked, rel=0.015 if layers else 1e-9)
