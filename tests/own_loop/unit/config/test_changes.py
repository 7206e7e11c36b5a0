"""Jobs compared by the values of their steps, and one continued as another."""

import pytest
from builders import DEMO
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.elastic.protocol.data_order import data_step, merged
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.file import load
from everstep.trainer.config.ramp import batch_size
from everstep.trainer.config.schedule import rates_of
from everstep.trainer.config.stages import in_data_steps, stage_at, stages_of
from everstep.trainer.own_loop.config import changes
from everstep.trainer.own_loop.config.changes import (
    blend_at,
    change_lines,
    first_difference,
    from_step_on,
    staged_settings,
    with_staged,
)

BASE = load(DEMO, ["data.kind=megatron", "data.path=a", "train.global_batch_size=8"])
STEPS = 40


def job(**train):
    return with_staged(BASE, {f"train.{name}": value for name, value in train.items()})


def blend(**weights):
    return [{"path": path, "weight": weight} for path, weight in weights.items()]


def step_values(config, step, left_out=()):
    """What a worker trains this step with."""
    stage, parts = stage_at(config.train, step), blend_at(config, step)
    return (
        [(each.path, each.weight / sum(part.weight for part in parts)) for each in parts],
        stage.train.seq_length,
        stage.rotary_base or config.model.rotary_base,
        batch_size(in_data_steps(config.train, left_out), data_step(step, left_out)),
        f"{rates_of(config.train, step)[0]:.10e}",
    )


SHAPES = {
    "seq_length": st.sampled_from([16, 32]),
    "global_batch_size": st.sampled_from([8, 16]),
}
RATES = {
    "learning_rate": st.sampled_from([1e-3, 4e-4]),
    "min_learning_rate": st.just(1e-6),
    "warmup_steps": st.integers(0, 4),
    "decay_steps": st.sampled_from([20, 30]),
    "lr_decay_style": st.sampled_from(["constant", "cosine", "WSD", "inverse-square-root"]),
}
BLENDS = st.sampled_from([blend(a=1), blend(a=1, b=3), blend(a=0.25, b=0.75), blend(b=1, c=1)])
STAGE = st.fixed_dictionaries(
    {}, optional=SHAPES | RATES | {"blend": BLENDS, "rotary_base": st.sampled_from([10_000, 500])}
)
PART = st.fixed_dictionaries({"samples": st.sampled_from([4, 8]), "steps": st.integers(1, 12)})
LEFT_OUT = st.sets(st.integers(0, 30), max_size=3).map(
    lambda steps: merged(Range(each, each + 1) for each in steps)
)


@st.composite
def jobs(draw):
    train = draw(st.fixed_dictionaries({}, optional=SHAPES | RATES))
    stages = sorted(draw(st.dictionaries(st.integers(1, STEPS - 1), STAGE, max_size=3)).items())
    config = job(
        **train,
        steps=draw(st.sampled_from([STEPS, 60])),
        batch_ramp=draw(st.lists(PART, max_size=2)),
        stages=[each | {"from_step": first} for first, each in stages],
    )
    rotary = draw(st.sampled_from([10_000, 500]))
    others = {"data.path": None, "data.blend": draw(BLENDS), "model.rotary_base": rotary}
    return with_staged(config, others)


@pytest.fixture
def unchecked(monkeypatch):
    """Drawn schedules need not be ones that a job file may have."""
    monkeypatch.setattr(changes, "problems_of", lambda _config: [])


@pytest.mark.usefixtures("unchecked")
@settings(deadline=None)
@given(jobs(), jobs(), st.integers(0, STEPS - 1), LEFT_OUT)
def test_a_job_continues_as_another_and_its_past_stays(trained, wanted, border, left_out):
    joined = from_step_on(trained, wanted, border, left_out)
    for step in range(wanted.train.steps):
        like = trained if step < border else wanted
        assert step_values(joined, step, left_out) == step_values(like, step, left_out), step
    assert first_difference(joined, trained, range(border), left_out) is None
    # The same command finds the same stages again, also by way of the record.
    stored = with_staged(wanted, staged_settings(joined))
    assert staged_settings(from_step_on(stored, wanted, border, left_out)) == staged_settings(
        joined
    )


@settings(deadline=None)
@given(jobs(), st.integers(1, STEPS - 1), STAGE, st.sampled_from([STEPS, 60]))
def test_the_first_difference_is_the_one_that_a_loop_over_all_steps_finds(one, first, stage, steps):
    kept = [each for each in staged_settings(one)["train.stages"] if each["from_step"] < first]
    stages = [*kept, stage | {"from_step": first}]
    other = with_staged(one, {"train.stages": stages, "train.steps": steps})
    differing = (n for n in range(STEPS) if step_values(one, n) != step_values(other, n))
    assert first_difference(one, other, range(STEPS)) == next(differing, None)


def test_a_ramp_and_stages_with_the_same_batches_are_one_job():
    ramp = job(global_batch_size=16, batch_ramp=[{"samples": 8, "steps": 6}])
    staged = job(stages=[{"from_step": 6, "global_batch_size": 16}])
    assert first_difference(ramp, staged, range(100)) is None
    assert first_difference(ramp, BASE, range(100)) == 6
    # A ramp counts the batches that were left out, and a stage does not.
    assert first_difference(ramp, staged, range(100), (Range(1, 3),)) == 4


def test_a_million_steps_are_compared_by_a_few_of_them(monkeypatch):
    asked = []
    monkeypatch.setattr(changes, "rates_of", lambda *a: asked.append(a) or rates_of(*a))
    short, long = (job(lr_decay_style="WSD", steps=steps) for steps in (10**6, 10**7))
    assert first_difference(short, long, range(900_000)) is None
    assert first_difference(short, long, range(10**6)) == 900_000
    assert len(asked) < 1000


def test_a_later_stage_begins_after_the_tokens_that_were_really_trained_on():
    tokens = 8 * BASE.train.seq_length
    stages = [{"from_tokens": 14 * tokens, "path": "b"}]
    joined = from_step_on(job(stages=stages), job(global_batch_size=16, stages=stages), 10)
    assert [each.first_step for each in stages_of(joined.train)] == [0, 10, 12]
    assert [blend_at(joined, step)[0].path for step in (11, 12)] == ["a", "b"]


def test_a_schedule_that_counts_samples_keeps_its_length_in_samples():
    def counted(*overrides):
        return load(DEMO, ["train.schedule_by_samples=true", "train.warmup_steps=0", *overrides])

    trained = counted("train.global_batch_size=8", "train.decay_steps=100")
    joined = from_step_on(
        trained, counted("train.global_batch_size=16", "train.decay_steps=50"), 10
    )
    assert rates_of(joined.train, 15) == rates_of(trained.train, 20)


def test_a_change_is_shown_with_both_values():
    trained = job(lr_decay_style="constant", learning_rate=1e-3, warmup_steps=0)
    later = [{"from_step": 9, "seq_length": 128}]
    wanted = with_staged(
        trained,
        {"train.learning_rate": 5e-4, "train.stages": later}
        | {"data.path": None, "data.blend": blend(a=3, b=1)},
    )
    assert change_lines(trained, from_step_on(trained, wanted, 6), 6) == [
        "from step 6: data a -> [a 75%, b 25%]",
        "from step 6: learning_rate 0.001 -> 0.0005",
        "from step 9: seq_length 64 -> 128",
        "in step 6: the learning rate is 0.0005, and not 0.001",
    ]


def test_what_no_stage_of_this_job_can_set_is_refused():
    trained = load(DEMO, ["train.batch_tolerance=0.1"])
    with pytest.raises(ValueError, match="batch_tolerance to 0"):
        from_step_on(trained, with_staged(trained, {"train.seq_length": 32}), 5)
