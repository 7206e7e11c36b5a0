"""Runs today's commands on the files of a release, and compares the results with stored ones."""

import json
from contextlib import chdir

import pytest

from tests.support.forked import run_everstep

HALF_PRECISION_JOBS = {"experts", "overflows"}


def everstep(folder, *words):
    """Run a command in `folder`, outside the checkout, and return what it prints."""
    (log := folder / "everstep.log").unlink(missing_ok=True)
    with chdir(folder):
        code, _ = run_everstep(words, log)
    assert code == 0, f"{words}: {code}\n{log.read_text()}"
    return log.read_text()


def steps_of(path):
    """The records of a file with one JSON object per step."""
    return [json.loads(line) for line in path.read_text().splitlines()]


def assert_same_steps(now, then, job):
    """Assert that the steps read the same samples and computed the same numbers.

    Rounding is allowed, because another version of torch may sum in another order.
    """
    rounding = 1e-3 if job in HALF_PRECISION_JOBS else 1e-5
    for step, stored in zip(now, then, strict=True):
        assert step.keys() >= stored.keys()
        for field in stored.keys() & {"step", "sample_digest", "tokens"}:
            assert step[field] == stored[field], (stored["step"], field)
        for field in stored.keys() & {"loss", "valid_loss", "learning_rate", "metrics"}:
            wanted = stored[field] and pytest.approx(stored[field], rel=rounding)
            assert step[field] == wanted, (stored["step"], field)


def assert_contains(settings, stored, name=""):
    """Assert that every stored setting has its stored value. New settings are allowed."""
    if not isinstance(stored, dict):
        assert settings == stored, name
        return
    for key, value in stored.items():
        assert key in settings, f"{name}.{key} is gone"
        assert_contains(settings[key], value, f"{name}.{key}")
