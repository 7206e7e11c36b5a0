"""What `everstep config` says about a setting's loop is what validation does."""

import fnmatch
import re
from functools import cache, reduce

import pytest
from builders import DEMO
from pydantic import TypeAdapter
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.config import scopes
from everstep.trainer.config.checks import problems_of
from everstep.trainer.config.file import load, load_settings
from everstep.trainer.config.megatron_checks import disagreements, is_of_own_loop
from everstep.trainer.config.schema import all_settings, json_schema, schema_at
from everstep.trainer.config.script import Script
from everstep.trainer.launch.megatron.flags import Flags, job_settings

LABELS = {setting.name: setting.label for setting in all_settings()}
NAMES = list(LABELS)
OF_FLAGS = {
    "script": {"world_size": 8},
    "parallel": {"tensor": 2, "replicas": 4},
    "train": {"steps": 100, "global_batch_size": 8, "micro_batch_size": 1, "seq_length": 8},
    "checkpoint": {"location": "/save", "every_steps": 10},
}
MODULE = dict.fromkeys(("first", "tensor", "width", "replicas", "stages", "together"), 1)
VALUES = {
    "megatron.modules": [{"name": "language", **MODULE}],
    "megatron.guests.model": {"layers": 2},
    "model.megatron": {"add_qkv_bias": True},
    "data.blend": [{"path": "a", "weight": 1}],
    "checkpoint.every_seconds": 60.0,
    "megatron.max_snapshot_overhead": 0.01,
    "data.split": "9,1",
    "train.batch_ramp": [{"samples": 4, "steps": 2}],
    "train.stages": [{"from_step": 5, "learning_rate": 0.1}],
    "train.parameter_groups": [{"parameters": ["*"], "learning_rate": 1, "min_learning_rate": 0}],
}
"""Values for the settings whose type does not suggest one."""


@cache
def job_on(loop):
    if loop == "everstep":
        return load(DEMO, [])
    settings = job_settings(Script("/pretrain.py", (), 8), Flags(OF_FLAGS, [], (), ()), {})
    return load_settings(settings, "job.yaml", [])


@cache
def listed(*options):
    result = CliRunner().invoke(app, ["config", *options])
    assert result.exit_code == 0, result.output
    return dict(line.split(": ", 1) for line in result.stdout.splitlines())


def value_of(job, name):
    return reduce(getattr, name.split("."), job)


def another_value(schema, now):
    match schema:
        case {"anyOf": [first, *_]}:
            return another_value(first, now)
        case {"enum": choices}:
            return next(choice for choice in reversed(choices) if choice != now)
        case {"type": "array", "items": items}:
            return (another_value(items, None),)
        case {"type": "boolean"}:
            return not now
        case {"type": "integer" | "number"}:
            return now + 1 if isinstance(now, int | float) else 3
        case _:
            return "/other"


def with_value(section, name, value):
    """Copy `section` with one value replaced, so that no unrelated error can hide a rejection."""
    key, _, rest = name.partition(".")
    if rest:
        value = with_value(getattr(section, key), rest, value)
    elif isinstance(value, list | dict):
        value = TypeAdapter(type(section).model_fields[key].annotation).validate_python(value)
    return section.model_copy(update={key: value})


def changed(loop, name):
    job = job_on(loop)
    value = VALUES.get(name) or another_value(schema_at(name.split(".")), value_of(job, name))
    return with_value(job, name, value)


def rejection(loop, name):
    """Return the error that says that this loop does not have the setting, or None."""
    words = rf"{name}(\.\w+)?: (This setting has no effect on|Only) Megatron's loop"
    problems = problems_of(changed(loop, name))
    return next((problem for problem in problems if re.match(words, problem)), None)


@pytest.mark.parametrize("name", NAMES)
def test_label_agrees_with_validation_on_both_loops(name):
    line = LABELS[name]
    only_megatron, only_everstep = "Only on Megatron's loop" in line, "Only on everstep's" in line
    from_flags, is_ignored = "With Megatron, it follows from" in line, "loop ignores it." in line
    assert only_megatron + only_everstep + from_flags + ("On both loops." in line) == 1

    on_megatron = rejection("megatron", name)
    assert bool(on_megatron) == (only_everstep and not is_ignored)
    assert bool(rejection("everstep", name)) == (only_megatron and not is_ignored)
    assert is_of_own_loop(name) == bool(on_megatron or from_flags)
    if on_megatron:
        assert on_megatron.partition("so remove it.")[2] in line
    if "everstep fills it in" not in line:
        assert any(disagreements(changed("megatron", name), job_on("megatron"))) == from_flags


@pytest.mark.parametrize(
    ("loop", "name"),
    [
        ("everstep", "script.fallback"),
        ("megatron", "script.calls_pretrain"),
        ("megatron", "model.provider"),
        ("megatron", "data.kind"),
        ("megatron", "checkpoint.retry_after_failure"),
    ],
)
def test_ignored_setting_is_accepted_but_not_offered(loop, name):
    assert problems_of(changed(loop, name)) == []
    assert name not in listed("--loop", loop)


def test_every_declaration_matches_a_setting():
    declared = [*scopes._FLAGS_INSTEAD, *scopes._OTHERS]
    assert [pattern for pattern in declared if not fnmatch.filter(NAMES, pattern)] == []


def test_list_for_a_loop_has_only_what_a_user_can_set():
    megatron, everstep = listed("--loop", "megatron").keys(), listed("--loop", "everstep").keys()
    assert "cluster.spare_devices" in megatron & everstep
    assert "megatron.snapshots" in megatron - everstep
    assert {"train.steps", "checkpoint.keep", "train.stages[].path"} <= everstep - megatron
    assert "megatron.state_bytes" not in megatron | everstep


def test_list_for_megatron_shows_the_timeouts_that_its_jobs_get():
    for name, line in listed("--loop", "megatron").items():
        if name.endswith("_seconds") and (seconds := value_of(job_on("megatron"), name)):
            assert float(line.split()[0]) == seconds, name


def test_schema_names_the_loop_and_the_flag():
    train = json_schema()["$defs"]["TrainConfig"]["properties"]
    label = "Only on everstep's loop. With Megatron, use `--eval-interval`."
    assert all(
        train[key]["description"].endswith(label) for key in ("valid_every", "eval_interval")
    )


def test_schema_for_one_loop_is_refused():
    result = CliRunner().invoke(app, ["config", "--schema", "--loop", "megatron"])
    assert result.exit_code == 2 and "Remove --loop" in result.output


@pytest.mark.parametrize("loop", ["everstep", "megatron"])
def test_stored_settings_with_the_earlier_default_for_snapshots_still_load(loop):
    stored = job_on(loop).model_dump(mode="json")
    assert stored["megatron"]["max_snapshot_overhead"] == "auto"
    stored["megatron"]["max_snapshot_overhead"] = None
    config = load_settings(stored, "config.yaml")
    assert config.megatron.max_snapshot_overhead is None and not [*problems_of(config)]


def test_resume_arguments_must_be_well_formed_and_are_refused_with_hooks():
    stored = job_on("megatron").model_dump(mode="json", exclude_unset=True)
    with pytest.raises(ValueError, match=r"(?s)chooses itself what it loads.*Write \{newest:"):
        load_settings(stored, "job.yaml", ["megatron.resume_arguments=--load {newest}"])
