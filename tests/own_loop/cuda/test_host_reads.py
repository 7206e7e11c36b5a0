"""A step blocks the host only a few times, however many microbatches it has."""

import pytest
from story import members_of, story, story_rank
from test_training_equivalence import configuration

from everstep.trainer.own_loop.step.loop import StepLoop
from tests.emulator.trace import SYNCHRONIZE, traced

pytestmark = pytest.mark.chaos

STEPS = 2
MAX_READS = 2
"""The host reads the commit vote, and then its receipt."""


def synchronizations(rank, config, chapters):
    """How often the host waits for its GPU in each step."""
    counts, take_step = [], StepLoop._step

    def counted(loop):
        with traced() as operators:
            take_step(loop)
        counts.append(operators.count(SYNCHRONIZE))

    StepLoop._step = counted
    story_rank(rank, config, chapters, None)
    return counts


@pytest.mark.parametrize(
    "changes",
    [{}, {"pipeline": 2}, {"pipeline": 2, "chunks": 2, "num_layers": 4}],
    ids=["one stage", "pipeline", "interleaved pipeline"],
)
def test_more_microbatches_need_no_more_synchronizations(cluster, changes):
    counts = []
    for batch in (1, 9):
        config = configuration(2, 1, batch=batch, **changes)
        # The last microbatch is a smaller one.
        train = config.train.model_copy(
            update={"micro_batch_size": 2, "steps": STEPS, "weights_digest_every": 0}
        )
        config = config.model_copy(update={"train": train})
        chapters = story(config, {})
        counts.append(cluster.run(synchronizations, len(members_of(chapters)), config, chapters))
    assert counts[0] == counts[1]
    assert all(0 < second <= MAX_READS for _first, second in counts[0])
