"""Which changes a resumed run accepts, which become a new stage, and how it remembers them."""

import json
import shutil
from contextlib import chdir
from pathlib import Path

import pytest
import yaml
from builders import shape_of
from data_sets import numbered, write_set
from journals import complete, fields_of
from msgspec.structs import replace
from saved import save

from everstep.elastic.checkpoint.folder import join, new_file
from everstep.elastic.checkpoint.manifest import MANIFEST, encode
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.config.file import load, load_settings
from everstep.trainer.config.payload import Payload
from everstep.trainer.config.ramp import batch_size
from everstep.trainer.config.schedule import rates_of
from everstep.trainer.launch import prepare as preparing
from everstep.trainer.launch.prepare import RunRefused, prepare
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.own_loop.config.changes import (
    blend_at,
    from_step_on,
    paths_of,
    staged_settings,
)
from everstep.trainer.own_loop.launch.new_stage import as_asked
from everstep.trainer.own_loop.model.resume_invariants import resume_invariants, stored_settings

JOB = """
model: {num_layers: 1, hidden_size: 8, num_attention_heads: 2, vocab_size: 300}
cluster: {nodes: 1, devices_per_node: 1}
data: {blend: [{path: web, weight: 0.8}, {path: code, weight: 0.2}]}
train: {steps: 20, global_batch_size: 4, micro_batch_size: 2, seq_length: 4,
        learning_rate: 0.001, lr_decay_style: constant, warmup_steps: 0}
"""
CONFIRM, LOWER = "checkpoint.new_stage=true", "train.learning_rate=0.0005"
LONGER, LATER = "train.steps=30", "train.stages=[{from_step: 10, seq_length: 8}]"
CONTROLLER, AGENT = Role(has_controller=True), Role(range(1))
RUN = Path("run")


def job(*overrides):
    return load_settings(yaml.safe_load(JOB), "job", overrides)


def prepared(*overrides, role=None):
    config = job(*overrides)
    return prepare(config, (), RUN, role or Role.launcher(config, Existing.RESUME))


def refusal(*overrides):
    with pytest.raises(RunRefused) as refused:
        prepared(*overrides)
    return str(refused.value)


def journal(event, **fields):
    with (RUN / "journal.jsonl").open("a") as file:
        print(json.dumps(complete({"event": event, **fields})), file=file)


def train(steps, *overrides, role=None, is_released=False, **manifest):
    """Leave the files of a job that starts or resumes, and saves after so many steps."""
    config, run, _ = prepared(*overrides, role=role)
    payload = Payload.model_validate_json(run.payload)
    settings = stored_settings(config, payload.corpus, payload.sources)
    if is_released:
        settings = resume_invariants(config, payload.corpus)
    RUN.mkdir(exist_ok=True)
    (RUN / "config.yaml").write_bytes(run.inputs["config.yaml"])
    if run.restart is None:
        journal("start", job=config.job, settings=settings if is_released else run.settings)
    else:
        journal("restart", **fields_of(run.restart.entry))
    (RUN / "steps.jsonl").write_text(json.dumps({"step": steps - 1}) + "\n")
    shape = shape_of(config)
    layout = full_layout(shape.measured.counts, 1, 1)
    saved = save(RUN.absolute() / "checkpoints", shape, layout, step=steps - 1)
    with new_file(join(saved.folder, MANIFEST)) as file:
        file.write(encode(replace(saved.manifest, job=config.job, settings=settings, **manifest)))
    return config


def update(started, step, *overrides):
    """Leave the entry of `everstep update --file`; returns the settings of the update."""
    new = staged_settings(from_step_on(started, job(*overrides), step))
    settings = {name: new[name] for name in ("train.stages", "train.decay_steps")}
    journal("update_applied", id="u1", step=step, settings=settings)
    return settings


def rates(config, *steps):
    return [rates_of(config.train, step)[0] for step in steps]


def move(old, new):
    for suffix in (".bin", ".idx"):
        Path(old + suffix).rename(new + suffix)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(preparing, "missing", lambda _start: [])
    for number, name in enumerate(("web", "code", "math")):
        write_set(tmp_path / name, numbered([20, 30, 10 + number], first=70 * number))
    with chdir(tmp_path):
        yield


@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize(
    "overrides",
    [
        ["train.global_batch_size=8", "train.batch_ramp=[{samples: 4, steps: 6}]"],
        ["train.stages=[{from_step: 6, path: math, learning_rate: 0.1}]"],
        ["train.stages=[{from_step: 3, global_batch_size: 4}]"],
        ["data.blend=[{path: web, weight: 4}, {path: code, weight: 1}]"],
    ],
)
def test_what_leaves_the_steps_so_far_as_they_were_is_accepted(overrides, is_released):
    train(6, is_released=is_released)
    assert prepared(*overrides).config == job(*overrides)


@pytest.mark.parametrize("is_released", [False, True])
def test_a_change_is_shown_confirmed_once_and_kept(is_released):
    train(3, is_released=is_released)
    train(6)
    said = refusal(LOWER)
    assert "from step 6: learning_rate 0.001 -> 0.0005" in said and "add --new-stage" in said
    confirmed = train(9, LOWER, CONFIRM)
    assert rates(confirmed, 5, 6) == [1e-3, 5e-4]
    for more in ([], [CONFIRM], ["checkpoint.from_step=2"], ["train.steps=30"]):
        assert rates(prepared(LOWER, *more).config, 5, 6, 19) == [1e-3, 5e-4, 5e-4]
    assert "from step 9: learning_rate 0.0005 -> 0.001" in refusal()
    assert prepared("checkpoint.from_step=5").config.train == job().train
    assert load(RUN / "config.yaml").train == confirmed.train


def test_changes_follow_each_other_and_an_earlier_one_replaces_the_later_ones():
    larger, lowest = "train.global_batch_size=8", "train.learning_rate=0.0001"
    train(3)
    train(6, LOWER, CONFIRM)
    config = train(9, LOWER, larger, CONFIRM)
    assert [batch_size(config.train, step) for step in (5, 6)] == [4, 8]
    assert prepared(LOWER, larger).config == config
    back = "checkpoint.from_step=2"
    assert "from step 3: learning_rate 0.0005 -> 0.0001" in refusal(lowest, back)
    config = train(4, lowest, back, CONFIRM)
    assert (rates(config, 2, 3), batch_size(config.train, 6)) == ([1e-3, 1e-4], 4)
    # The checkpoints that the run has left still have the past that they were trained with.
    config = prepared(LOWER, larger, "checkpoint.from_step=8").config
    assert (rates(config, 2, 3), batch_size(config.train, 6)) == ([1e-3, 5e-4], 8)


def test_a_new_stage_begins_where_the_run_resumes():
    train(6)
    (RUN / "steps.jsonl").write_text('{"step": 8}\n')
    assert rates(prepared(LOWER, CONFIRM).config, 5, 6) == [1e-3, 5e-4]


@pytest.mark.parametrize("is_released", [False, True])
def test_a_checkpoint_alone_says_what_it_was_trained_with(is_released):
    def forget_the_run():
        for name in ("journal.jsonl", "steps.jsonl", "config.yaml"):
            (RUN / name).unlink()

    train(6, is_released=is_released)
    forget_the_run()
    assert "--new-stage" in refusal(LOWER)
    config = train(9, LOWER, CONFIRM)
    forget_the_run()
    assert prepared(LOWER).config == config
    assert "set job to everstep" in refusal("job=other", "train.learning_rate=0.1", CONFIRM)


@pytest.mark.parametrize("confirms", [[], [CONFIRM]])
def test_a_stage_in_the_past_is_refused(confirms):
    stages = "train.stages=[{{from_step: 2, seq_length: {}}}, {{from_step: 4, seq_length: 4}}{}]"
    train(6, stages.format(8, ""))
    said = refusal(stages.format(8, ", {from_step: 5, path: math}"), *confirms)
    assert said.startswith(
        "train.stages, stage 3: The stage begins at step 5, which is in the past"
    )
    assert "Set its from_step to 6 or more" in said and "\n" not in said
    said = refusal(stages.format(6, ""), *confirms)
    assert said.startswith("train.stages, stage 1:") and "Restore the stage" in said


def test_an_edit_of_the_present_stage_is_a_change_from_now_on():
    stages = "train.stages=[{{from_step: 2, learning_rate: {}}}]"
    train(6, stages.format(0.01))
    assert rates(prepared(stages.format(0.02), CONFIRM).config, 1, 5, 6) == [1e-3, 0.01, 0.02]


def test_what_no_stage_can_change_is_refused_with_how_to_keep_the_weights():
    train(6)
    for confirms in ([], [CONFIRM]):
        said = refusal(LOWER, "train.seed=7", *confirms)
        assert "Set train.seed back" in said and "checkpoint.initial" in said
        assert "--new-stage" not in said
    assert "learning_rate 0.001 -> 0.0005" in refusal(LOWER, "train.seed=7")


def test_data_may_move_but_not_change():
    def blend(web, math):
        return f"data.blend=[{{path: {web}, weight: 1}}, {{path: {math}, weight: 1}}]"

    train(3)
    assert "data [web 80%, code 20%] -> [web 50%, math 50%]" in refusal(blend("web", "math"))
    train(6, blend("web", "math"), CONFIRM)
    move("web", "web2")
    move("math", "math2")
    config = train(9, blend("web2", "math2"))
    assert paths_of(config) == ["web2", "code", "math2"]
    assert [each.path for each in blend_at(config, 3)] == ["web2", "math2"]
    move("code", "gone")
    assert "earlier steps trained on code" in refusal(blend("web2", "math2"))
    move("gone", "code")
    write_set(Path("math2"), numbered([40]))
    assert "math2 has changed since the run trained" in refusal(blend("web2", "math2"), CONFIRM)


def test_the_data_of_a_released_run_may_move():
    train(6, "data={kind: megatron, path: web}", is_released=True)
    move("web", "web2")
    assert paths_of(prepared("data={kind: megatron, path: web2}").config) == ["web2"]


def test_all_processes_of_a_job_start_with_the_same_stages():
    def payloads(*overrides):
        return {prepared(*overrides, role=role).run.payload for role in (None, CONTROLLER, AGENT)}

    train(6)
    (first,) = payloads(LOWER, CONFIRM)
    config, run, _ = prepared(LOWER, CONFIRM, role=CONTROLLER)
    # As the controller of an allocation is started.
    again = prepare(as_asked(config, run.settings), (), RUN, CONTROLLER).run
    assert (again.payload, again.restart, again.inputs) == (run.payload, run.restart, run.inputs)
    train(9, LOWER, CONFIRM, role=CONTROLLER)
    assert payloads(LOWER, CONFIRM) == payloads(LOWER) == {first}


def test_an_update_is_kept_although_the_job_file_lacks_it():
    started = train(3)
    first = prepared(role=AGENT).run.payload
    settings = update(started, 3, LOWER)
    (RUN / "steps.jsonl").write_text('{"step": 5}\n')
    config, _, found = prepared()
    assert rates(config, 2, 3) == [1e-3, 5e-4]
    assert "from step 3: learning_rate 0.001 -> 0.0005" in found.describe(RUN)
    # The job may still be running, so a process that joins it has the settings of its start.
    for _ in range(2):
        run = prepared(role=CONTROLLER).run
        assert run.payload == prepared(role=AGENT).run.payload == first
        assert json.loads(run.create_job.staging.first.settings) == settings
        journal("restart", **fields_of(run.restart.entry))
    assert rates(prepared(LOWER).config, 2, 3) == [1e-3, 5e-4]


@pytest.mark.parametrize("earlier", [[], [LOWER]], ids=["first change", "second change"])
def test_an_edit_drops_a_later_stage_of_an_update_only_once_confirmed(earlier):
    train(3)
    update(train(6, *earlier, CONFIRM), 6, *earlier, LATER)
    said = refusal(*earlier, LONGER)
    assert "from step 10: seq_length 8 -> 4" in said and "add --new-stage" in said
    assert "decay_steps" not in said
    # A job that lists the stage loses nothing, whatever else it adds.
    both = LATER.replace("]", ", {from_step: 15, path: math}]")
    assert prepared(*earlier, LONGER, both).config.train.stages[-2].seq_length == 8
    confirmed = train(9, *earlier, LONGER, CONFIRM)
    assert not any(each.seq_length for each in confirmed.train.stages)
    assert prepared(*earlier, LONGER).config == confirmed


def test_an_edit_after_going_back_does_not_drop_an_update_silently():
    train(3)
    update(train(6), 6, LOWER)
    back = "checkpoint.from_step=2"
    assert rates(prepared(back).config, 5, 6) == [1e-3, 5e-4]
    assert "from step 6: learning_rate 0.0005 -> 0.001" in refusal(back, LONGER)


@pytest.mark.parametrize("edit", [LOWER, LATER])
def test_a_process_joins_a_job_with_the_file_that_an_update_was_made_of(edit):
    started = train(3)
    first = prepared(role=AGENT).run.payload
    settings = update(started, 3, edit)
    (RUN / "steps.jsonl").write_text('{"step": 5}\n')
    for _ in range(2):
        run = prepared(edit, role=CONTROLLER).run
        assert run.payload == prepared(edit, role=AGENT).run.payload == first
        assert json.loads(run.create_job.staging.first.settings) == settings
        journal("restart", **fields_of(run.restart.entry))
    assert prepared(edit, LONGER, role=CONTROLLER).config.train.steps == 30


@pytest.mark.parametrize("next_sample", [22, 24], ids=["behind", "not yet behind"])
def test_a_run_that_has_deferred_samples_keeps_its_batch(next_sample):
    train(6, next_sample=next_sample)
    assert "has deferred samples" in refusal("train.global_batch_size=8", CONFIRM)
    assert "has deferred samples" in refusal(LATER)
    assert rates(prepared(LOWER, CONFIRM).config, 6) == [5e-4]


def test_a_run_without_a_checkpoint_begins_again_with_the_new_settings():
    train(6)
    shutil.rmtree(RUN / "checkpoints")
    assert "it would start over" in refusal(LOWER)
    assert prepared(LOWER, CONFIRM).config == job(LOWER)


def test_a_run_that_a_released_version_stored_takes_a_new_stage(tmp_path):
    release = Path(__file__).parents[3] / "released" / "34fa3e2"
    with chdir(shutil.copytree(release, tmp_path / "release")):
        stored = load(Path("runs/dense/config.yaml"))
        config = load(Path("dense.yaml"), ["train.steps=12", "train.learning_rate=1e-5", CONFIRM])
        resumed = prepare(config, (), Path("runs/dense"), Role.launcher(config, Existing.RESUME))
    done = stored.train.steps
    assert rates(resumed.config, *range(done + 1)) == [
        *rates(stored, *range(done)),
        *rates(config, done),
    ]
