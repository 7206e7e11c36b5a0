"""A setting that follows from the script's flags cannot be changed in the job file."""

from functools import cache, reduce

import pytest
from pydantic import TypeAdapter

from everstep.trainer.config.file import load_settings
from everstep.trainer.config.from_flags import FROM_FLAGS, disagreements, is_derived
from everstep.trainer.config.schema import all_settings, schema_at
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.flags import Flags, job_settings

NAMES = [setting.name for setting in all_settings()]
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
    "checkpoint.every_seconds": 60.0,
    "megatron.max_snapshot_overhead": 0.01,
    "train.batch_ramp": [{"samples": 4, "steps": 2}],
}
"""Values for the settings whose type does not suggest one."""


@cache
def job():
    settings = job_settings(Script("/pretrain.py", (), 8), Flags(OF_FLAGS, [], (), ()))
    return load_settings(settings, "job.yaml", [])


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


def changed(name):
    value = VALUES.get(name) or another_value(schema_at(name.split(".")), value_of(job(), name))
    return with_value(job(), name, value)


@pytest.mark.parametrize("name", [name for name in NAMES if name in FROM_FLAGS])
def test_setting_that_contradicts_the_flags_is_refused(name):
    (problem,) = disagreements(job(), changed(name))
    assert problem.startswith(f"{name}: ") and FROM_FLAGS[name] in problem


@pytest.mark.parametrize("name", [n for n in NAMES if not is_derived(n)])
def test_users_setting_contradicts_no_flags(name):
    assert not any(disagreements(changed(name), job()))


@pytest.mark.parametrize(("written", "is_refused"), [(0, True), (4, True), (8, False), (16, False)])
def test_job_file_with_too_few_nvlink_neighbors_is_refused(written, is_refused):
    given, meant = (with_value(job(), "megatron.neighbors", n) for n in (written, 8))
    assert ("NVLink among every 8 ranks" in "".join(disagreements(given, meant))) == is_refused


def test_resume_arguments_must_be_well_formed_and_are_refused_with_hooks():
    stored = job().model_dump(mode="json", exclude_unset=True)
    with pytest.raises(ValueError, match=r"(?s)chooses itself what it loads.*Write \{newest:"):
        load_settings(stored, "job.yaml", ["megatron.resume_arguments=--load {newest}"])
