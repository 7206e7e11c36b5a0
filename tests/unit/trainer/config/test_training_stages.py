"""When the stages of a job begin, their learning rates, and which stages are refused."""

import json
from pathlib import Path

import pytest
import torch
from torch.optim import lr_scheduler

from everstep.trainer.config.file import load
from everstep.trainer.config.ramp import batch_size
from everstep.trainer.config.schedule import rates_of
from everstep.trainer.config.stages import stages_of

DEMO = Path(__file__).parents[4] / "configs/demo.yaml"
RAMP = "train.batch_ramp=[{samples: 2, steps: 3}, {samples: 4, steps: 3}]"


def train(*stages, more=()):
    return load(DEMO, [f"train.stages={json.dumps(stages)}", *more]).train


def rates(config, group=0):
    return [rates_of(config, step)[group] for step in range(config.steps)]


def test_a_stage_begins_with_the_first_step_after_its_tokens():
    stages = {"from_tokens": 64 * 14, "seq_length": 10}, {"from_tokens": 64 * 14 + 10 * 12 + 1}
    assert [each.first_step for each in stages_of(train(*stages, more=[RAMP]))] == [0, 5, 8]


def test_only_a_stage_with_a_batch_size_ends_the_ramp():
    stages = {"from_step": 1, "seq_length": 9}, {"from_step": 4, "global_batch_size": 20}
    config = train(*stages, more=[RAMP])
    assert [batch_size(config, step) for step in range(7)] == [2, 2, 2, 4, 20, 20, 20]


def test_a_new_schedule_begins_at_the_rate_before_it_and_lasts_until_the_next():
    config = train(
        {"from_step": 20, "lr_decay_style": "linear", "min_learning_rate": 0},
        {"from_step": 30, "seq_length": 9},
        {"from_step": 40, "learning_rate": 0.5, "warmup_steps": 5, "lr_decay_style": "cosine"},
    )

    def of_torch(peak, steps, kind, **kwargs):
        optimizer = torch.optim.SGD([torch.zeros(1)], lr=peak)
        schedule = kind(optimizer, **kwargs)
        return [
            (optimizer.step(), schedule.step(), *schedule.get_last_lr())[2] for _ in range(steps)
        ]

    expected = rates(train())[:20]
    falls = {"start_factor": 1, "end_factor": 0, "total_iters": 20}
    expected += of_torch(expected[-1], 20, lr_scheduler.LinearLR, **falls)
    expected += [0.1, 0.2, 0.3, 0.4, 0.5]
    expected += of_torch(0.5, 15, lr_scheduler.CosineAnnealingLR, T_max=15, eta_min=0.05)
    assert rates(config) == pytest.approx(expected)


@pytest.mark.parametrize("by_samples", [False, True])
def test_a_stage_may_lower_the_curve_of_the_run_with_its_parameter_groups(by_samples):
    group = "{parameters: ['*norm*'], learning_rate: 0.01, min_learning_rate: 0.002}"
    more = [f"train.parameter_groups=[{group}]", f"train.schedule_by_samples={by_samples}"]
    lowered = train({"from_step": 25, "learning_rate": 5e-4, "schedule_from_step": 0}, more=more)
    for number in 0, 1:
        own = rates(train(more=more), number)
        assert rates(lowered, number) == pytest.approx([*own[:25], *(e / 2 for e in own[25:])])


@pytest.mark.parametrize(
    ("stages", "more", "words"),
    [
        ([{"seq_length": 9}], [], "stage 1: The stage must say when it begins"),
        ([{"from_step": 9}, {"from_step": 9}], [], "stage 2: .* begins at step 9, but stage 1"),
        ([{"from_step": 9}, {"from_tokens": 99}], [], "at 99 tokens, .* after 4,608 tokens. List"),
        ([{"from_step": 9, "global_batch_size": 1}], [], "each of 2 replicas a sample"),
        ([{"from_step": 9, "path": "x"}], [], "data.kind is builtin_text"),
        ([{"from_step": 9, "min_learning_rate": 1}], [], "above the stage's peak of 0.0009"),
        ([{"from_step": 9, "schedule_from_step": 10}], [], "Set it to 9 or less"),
        ([{"from_step": 9, "seq_length": 9}], ["train.batch_tolerance=0.1"], "tolerance to 0"),
        ([{"from_step": 9, "sequence_length": 9}], [], "seq_length"),
    ],
)
def test_a_wrong_stage_is_named_with_the_remedy(stages, more, words):
    with pytest.raises(ValueError, match=words):
        train(*stages, more=more)
