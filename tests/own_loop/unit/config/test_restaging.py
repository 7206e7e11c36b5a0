"""The changes that `everstep update` makes to the training stages of a job on everstep's loop."""

import re

import pytest
import yaml

from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import CheckUpdate, UpdateRequested
from everstep.health.events import DeviceId
from everstep.trainer.config.file import load_settings
from everstep.trainer.config.ramp import batch_size
from everstep.trainer.config.schedule import rates_of
from everstep.trainer.config.stages import stages_of
from everstep.trainer.own_loop.config.changes import blend_at, first_difference
from everstep.trainer.own_loop.config.restaging import restaged
from everstep.trainer.own_loop.config.updated import with_update
from everstep.trainer.own_loop.launch.update_file import overrides_of

JOB = {
    "job": "updated",
    "cluster": {"nodes": 1},
    "parallel": {"replicas": 1},
    "model": {"num_layers": 1, "hidden_size": 32, "num_attention_heads": 2, "vocab_size": 256},
    "data": {"kind": "megatron", "path": "web"},
    "train": {
        "steps": 100,
        "global_batch_size": 8,
        "micro_batch_size": 1,
        "seq_length": 16,
        "learning_rate": 1e-3,
    },
}


def job(*overrides):
    return load_settings(JOB, "the job", overrides)


def ask(started, step, *overrides, current=None, is_file=False, **order):
    request = UpdateRequested("a", overrides=overrides, replaces_all=is_file)
    return restaged(
        started, CheckUpdate(Member(DeviceId(0, 0), 1), request, current, step, **order)
    )


def rate(config, step):
    return rates_of(config.train, step)[0]


def test_each_new_learning_rate_lowers_the_curve_from_its_step_on():
    started = job()
    first = ask(started, 30, "train.learning_rate=1e-4")
    assert "from now on: learning_rate 0.001 -> 0.0001" in first.changes
    second = ask(started, 60, "train.learning_rate=5e-6", current=first.update)
    after = with_update(started, second.update)
    for steps, peak in ((range(30), 1e-3), (range(30, 60), 1e-4), (range(60, 100), 5e-6)):
        assert first_difference(after, job(f"train.learning_rate={peak}"), steps) is None


def test_a_setting_takes_effect_although_a_stage_has_set_it():
    started = job("train.stages=[{from_step: 20, path: code, learning_rate: 3e-4}]")
    blend = "data.blend=[{path: web, weight: 1}, {path: math, weight: 3}]"
    after = with_update(started, ask(started, 30, blend, "train.learning_rate=1e-5").update)
    assert first_difference(started, after, range(100)) == 30
    assert [each.path for each in blend_at(after, 30)] == ["web", "math"]
    assert rate(after, 30) == pytest.approx(rate(started, 30) / 30)


def test_a_stage_in_tokens_counts_the_new_batch_only_from_the_update_on():
    started = job(f"train.stages=[{{from_tokens: {50 * 8 * 16}, path: code}}]")
    after = with_update(started, ask(started, 30, "train.global_batch_size=16").update)
    assert [each.first_step for each in stages_of(after.train)] == [0, 30, 40]
    assert [batch_size(after.train, step) for step in (29, 30, 40)] == [8, 16, 16]


def test_a_later_stage_changes_nothing_now_and_keeps_earlier_updates():
    started = job()
    first = ask(started, 30, "train.learning_rate=1e-4").update
    second = ask(started, 40, "train.stages=[{from_step: 70, seq_length: 32}]", current=first)
    assert second.changes == ("from step 70: seq_length 16 -> 32",)
    before, after = (with_update(started, each) for each in (first, second.update))
    assert first_difference(before, after, range(100)) == 70


def test_the_values_that_the_job_has_are_no_change():
    assert not ask(job(), 30, "train.learning_rate=1e-3", "data.path=web").changes


@pytest.mark.parametrize(
    ("override", "said"),
    [
        ("train.weight_decay=0.3", "cannot change in a running job.*stop the job"),
        ("train.steps=200", "cannot change in a running job"),
        ("train.lr=1e-4", "Did you mean train.learning_rate"),
        ("train.learning_rate=fast", "train.learning_rate: .*fast"),
        ("train.learning_rate", "section.name=value"),
        ("train.seq_length=0", "seq_length: .* but it is 0"),
        ("train.stages=[{from_step: 29, seq_length: 8}]", "stage 1: The stage begins in the past"),
        (
            "train.stages=[{from_tokens: 128, seq_length: 8}]",
            "stage 1: The stage begins in the past",
        ),
        ("train.stages=[{from_step: 50}, {from_step: 40}]", "in the order of training"),
        ("train.stages=3", "train.stages: .* but it is 3"),
    ],
)
def test_a_bad_request_is_refused(override, said):
    checked = ask(job(), 30, override)
    assert checked.update is None and re.search(said, checked.problem)


def test_an_update_takes_aliases(tmp_path):
    ramp = [{"samples": 4, "steps": 50}]
    expected = ask(job(), 30, f"train.batch_ramp={ramp}")
    assert expected.changes and ask(job(), 30, f"train.batch_size_schedule={ramp}") == expected
    file = tmp_path / "job.yaml"
    file.write_text(yaml.safe_dump(JOB | {"train": JOB["train"] | {"batch_size_schedule": ramp}}))
    assert ask(job(), 30, *overrides_of(file, (), job()), is_file=True) == expected
    file.write_text(yaml.safe_dump(JOB | {"checkpoint": {"alert_after_failures": 9}}))
    with pytest.raises(ValueError, match=r"checkpoint\.alarm_after: 3 .* 9"):
        overrides_of(file, (), job())


def test_an_edited_job_file_holds_from_now_on(tmp_path):
    file, started = tmp_path / "job.yaml", job("train.seed=5")
    file.write_text(yaml.safe_dump(JOB | {"data": {"blend": [{"path": "böcker", "weight": 1}]}}))
    with pytest.raises(ValueError, match=r"train\.seed: 5 in the job"):
        overrides_of(file, (), started)
    overrides = overrides_of(file, ("train.seed=5", "train.learning_rate=1e-5"), started)
    after = with_update(started, ask(started, 30, *overrides, is_file=True).update)
    assert first_difference(started, after, range(100)) == 30
    wanted = job("data.path=böcker", "train.learning_rate=1e-5")
    assert first_difference(after, wanted, range(30, 100)) is None


def test_a_job_file_may_list_stages_that_have_begun_but_add_none_in_the_past():
    begun = "{from_tokens: 1000, path: code}"
    started = job(f"train.stages=[{begun}]")

    def with_stage_at(step):
        stages = f"train.stages=[{begun}, {{from_step: {step}, seq_length: 8}}]"
        return ask(started, 30, stages, is_file=True)

    assert with_stage_at(31).changes == ("from step 31: seq_length 16 -> 8",)
    assert "stage 2: The stage begins in the past" in with_stage_at(29).problem


def test_a_setting_joins_a_stage_that_begins_in_the_same_step():
    started = job("train.stages=[{from_step: 30, path: code, seq_length: 8}]")
    checked = ask(started, 30, "data.blend=[{path: web, weight: 1}, {path: math, weight: 1}]")
    assert checked.changes == ("from now on: data code -> [web 50%, math 50%]",)


def test_a_run_that_has_deferred_samples_keeps_its_batch():
    for override in (
        "train.global_batch_size=4",
        "train.seq_length=8",
        "train.stages=[{from_step: 70, global_batch_size: 16}]",
    ):
        checked = ask(job(), 30, override, has_deferred=True)
        assert checked.update is None and "has deferred samples" in checked.problem
    assert ask(job(), 30, "train.learning_rate=1e-4", has_deferred=True).update


def test_a_job_file_may_confirm_new_stages(tmp_path):
    file = tmp_path / "job.yaml"
    file.write_text(yaml.safe_dump(JOB | {"checkpoint": {"new_stage": True}}))
    assert not ask(job(), 30, *overrides_of(file, (), job()), is_file=True).changes


def test_a_job_file_need_not_have_the_padded_vocabulary_that_the_run_keeps(tmp_path):
    file, padding = tmp_path / "job.yaml", {"vocab_size": 300, "make_vocab_size_divisible_by": 128}
    file.write_text(yaml.safe_dump(JOB | {"model": JOB["model"] | padding}))
    # The run began at a tensor-parallel size of 2.
    masking = job("model.vocab_size=300", "model.padded_vocab_size=512")
    for running in (masking, job("model.vocab_size=512", "train.revision=1")):
        assert not ask(running, 30, *overrides_of(file, (), running), is_file=True).changes
    with pytest.raises(ValueError, match=r"model\.vocab_size: 512 in the job, 600"):
        overrides_of(file, ("model.vocab_size=600",), running)
