"""How often a step waits for its device to hand a number over: few times, whatever it computes."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from harness import Cluster, Rank
from story import Chapter, members_of, story, story_rank
from strict_nccl import install
from test_training_equivalence import STEPS, configuration

from benchmarks.counting import Counted
from everstep.trainer.config.run import RunConfig
from everstep.trainer.step.loop import StepLoop

MOST = 7
"""Two at the boundary and two behind the sync, of which only the first ones wait; the vote and its
receipt; the digest of the weights."""


def reads(rank: Rank, config: RunConfig, chapters: list[Chapter]) -> list[int]:
    """The reads in each step, by the rules of NCCL."""
    install()
    counts = [0]
    copies: list[torch.Tensor] = []

    def count(tensor: torch.Tensor) -> None:
        storage = tensor.untyped_storage()
        counts[-1] += not any(storage is each.untyped_storage() for each in copies)

    class Scalars(Counted):
        def __torch_dispatch__(
            self, func: Any, types: Any, args: Any = (), kwargs: Any = None
        ) -> Any:
            waits = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & {*func.tags}
            # Of indexes, only one of booleans gives a shape that depends on it.
            if waits and (
                func is not torch.ops.aten.index.Tensor or args[1][0].dtype is torch.bool
            ):
                count(args[0])
            return func(*args, **(kwargs or {}))

    def cpu(tensor: torch.Tensor) -> torch.Tensor:
        count(tensor)
        copies.append(tensor.clone())
        return copies[-1]

    tolist = torch.Tensor.tolist
    torch.Tensor.cpu = cpu
    torch.Tensor.tolist = lambda tensor: count(tensor) or tolist(tensor)
    step = StepLoop._step

    def counted_step(self: StepLoop) -> None:
        counts.append(0)
        with Scalars():
            step(self)

    StepLoop._step = counted_step  # type: ignore[method-assign]
    story_rank(rank, config, chapters, None)
    return counts[1:]


@pytest.mark.parametrize(
    "changes", [{}, {"pipeline": 2}, {"pipeline": 2, "chunks": 2, "num_layers": 4}]
)
def test_a_step_reads_as_often_with_more_microbatches(
    cluster: Cluster, changes: dict[str, int]
) -> None:
    counts = []
    for batch in (1, 9):
        config = configuration(2, 1, batch=batch, **changes)
        # The last microbatch is a smaller one.
        train = config.train.model_copy(update={"micro_batch_size": 2})
        config = config.model_copy(update={"train": train})
        chapters = story(config, {})
        found = cluster.run(reads, len(members_of(chapters)), config, chapters)
        counts.append(found)
    assert counts[0] == counts[1]
    assert 0 < max(map(max, counts[0])) <= MOST and len(counts[0][0]) == STEPS
