"""The interleaved schedule computes while its pipeline messages travel."""

import pytest
from story import members_of, story, story_rank
from test_training_equivalence import check_like, configuration, run_story

from everstep.ntp.uneven.comm.pipeline_link import Neighbours
from everstep.ntp.uneven.model.pipeline import ForwardBackward
from tests.own_loop.cuda.jobs import check_survives, kill
from tests.support.launcher import shape

pytestmark = pytest.mark.chaos


def overlapped_passes(rank, config, chapters):
    """How many forward passes begin while an exchange has not been waited for."""
    pending, passes = set(), []
    start, forward = Neighbours.start, ForwardBackward._pass

    def started(neighbours, sends, wanted, size):
        received, wait = start(neighbours, sends, wanted, size)
        if any(wanted):
            pending.add(wait)
        return received, lambda: (pending.discard(wait), wait())

    def counted(*args):
        passes.append(bool(pending))
        return forward(*args)

    Neighbours.start, ForwardBackward._pass = started, counted
    story_rank(rank, config, chapters, None)
    assert not pending
    return sum(passes)


@pytest.mark.parametrize("megatron", [{}, {"overlap_p2p_comm": False}], ids=["default", "off"])
def test_messages_overlap_unless_that_is_turned_off(cluster, megatron):
    config = configuration(1, 1, pipeline=2, chunks=2, batch=5, num_layers=4, megatron=megatron)
    chapters = story(config, {})
    counts = cluster.run(overlapped_passes, len(members_of(chapters)), config, chapters)
    assert [bool(each) for each in counts] == [not megatron] * 2


@pytest.mark.parametrize("batch", [2, 6, 11])
def test_three_stages_have_the_losses_of_one(cluster, batch):
    whole = configuration(1, 1, batch=batch, num_layers=6)
    config = configuration(1, 1, pipeline=3, chunks=2, batch=batch, num_layers=6)
    check_like(*(run_story(cluster, each, story(each, {})) for each in (config, whole)))


@pytest.mark.parametrize("phase", ["forward", "backward"])
def test_a_job_survives_a_kill_while_messages_travel(tmp_path, phase):
    layout = shape(tensor=2, pipeline=2, virtual_pipeline=2, replicas=2)
    settings = (*layout, "model.num_layers=4", "train.micro_batch_size=1")
    check_survives(tmp_path, settings, kill(phase, stage=1))
