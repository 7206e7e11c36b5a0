"""All ranks of a job collect garbage once after each step, and never within one."""

import gc

import pytest
from story import members_of, story, story_rank
from test_training_equivalence import configuration

from everstep.trainer.own_loop.step.loop import StepLoop

pytestmark = pytest.mark.chaos


def steps_and_collections(rank, config, chapters):
    events, take_step = [], StepLoop._step

    def noted(loop):
        events.append("begin")
        take_step(loop)
        events.append("end")

    StepLoop._step = noted
    gc.enable()
    gc.set_threshold(100)
    gc.callbacks.append(lambda phase, _: phase == "start" and events.append("collect"))
    story_rank(rank, config, chapters, None)
    return events[events.index("begin") :][: 3 * config.train.steps]


def test_garbage_is_collected_between_steps(cluster):
    config = configuration(1, 2)
    chapters = story(config, {})
    events = cluster.run(steps_and_collections, len(members_of(chapters)), config, chapters)
    assert events == [["begin", "end", "collect"] * config.train.steps] * 2
