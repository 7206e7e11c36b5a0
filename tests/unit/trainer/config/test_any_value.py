"""Whatever is written at whatever setting loads, or is refused with a message that names it."""

from __future__ import annotations

import datetime
import math
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml
from builders import DEMO
from hypothesis import example, given, settings
from hypothesis import strategies as st

from everstep.elastic.config.yaml_file import YamlRefused, parse_yaml, shown
from everstep.elastic.faults.faults_file import load_faults
from everstep.elastic.faults.schema import FaultsError
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.config.schema import all_settings
from everstep.trainer.model.job_shape import job_shape

PROPERTY = settings(derandomize=True, deadline=None, max_examples=100)
NAMES = [setting.name for setting in all_settings()]
SECTIONS = sorted({name.partition(".")[0] for name in NAMES})

scalars = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.integers(1, 64)
    | st.sampled_from([10**n for n in range(0, 400, 7)])
    | st.floats()
    | st.floats(0, 1)
    | st.text(max_size=8)
    | st.sampled_from(["1e-5", "/a", "a/b", "..", "10.0.0.1:1", "yes", "\ud800", "a" * 5000, "\0"])
    | st.dates()
    | st.binary(max_size=3)
)
values = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(scalars, inner, max_size=3),
    max_leaves=6,
)


def written(tree: object, read: Callable[[Path], Any]) -> Any:
    """What `read` makes of a file with this content."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "file.yaml"
        path.write_text(yaml.safe_dump(tree, allow_unicode=False))
        return read(path)


def check_refusal(error: ValueError, name: str) -> None:
    message = str(error)
    assert name in message
    assert "Input should" not in message and "Value error" not in message
    message.encode()  # It can be printed anywhere.


@PROPERTY
@given(st.sampled_from(NAMES + SECTIONS), values)
def test_any_value_at_any_setting_loads_or_is_refused_by_name(name: str, value: object) -> None:
    tree = yaml.safe_load(DEMO.read_text())
    section, _, leaf = name.partition(".")
    if leaf:
        tree.setdefault(section, {})[leaf] = value
    else:
        tree[section] = value
    try:
        config = written(tree, load)
    except ConfigError as error:
        check_refusal(error, name)
    else:
        assert job_shape(config).steps == config.train.steps


@PROPERTY
@given(st.sampled_from(["", *SECTIONS]), scalars, scalars)
def test_any_key_is_a_setting_or_refused(section: str, key: object, value: object) -> None:
    tree = yaml.safe_load(DEMO.read_text())
    (tree.setdefault(section, {}) if section and section != "job" else tree)[key] = value
    try:
        written(tree, load)
    except ConfigError as error:
        check_refusal(error, "cannot be used" if "cannot be used" in str(error) else "not YAML")


@PROPERTY
@given(st.sampled_from(NAMES), st.text(max_size=20) | scalars.map(str))
@example("train.steps", "0x" + "f" * 5000)
@example("store.password", "{a: 0x" + "f" * 5000 + "}")
def test_any_text_after_set_loads_or_is_refused_by_name(name: str, text: str) -> None:
    try:
        load(DEMO, (f"{name}={text}",))
    except ConfigError as error:
        assert name in str(error)


@PROPERTY
@given(st.sampled_from(["at_step", "phase", "target", "kind", "heal_at_step", "args", "x"]), values)
@example("args", {"\ud800": None})
def test_any_value_in_a_faults_file_is_read_or_refused_with_its_entry(
    name: str, value: object
) -> None:
    entry = {"at_step": 20, "target": {"replica": 1, "slot": 2}, "kind": "sigkill"}
    try:
        written([entry, entry | {name: value}], load_faults)
    except FaultsError as error:
        assert "fault 2: " in str(error)
        check_refusal(error, name)


@PROPERTY
@given(st.text("{}[]:,-?&*!|>%@`\"'# \n\tax012.e<", max_size=30))
@example("[" * 100_000)
@example("!!int ''")
@example("!!float ''")
@example("!!bool x")
@example("2026-13-45")
@example("9" * 5000)
@example("x: &a [*a]")
def test_any_text_is_yaml_or_refused(text: str) -> None:
    try:
        value = parse_yaml(text)
    except YamlRefused as error:
        assert str(error)
    else:
        assert "\n" not in shown(value)


@given(scalars)
def test_what_is_quoted_is_short_and_printable(value: object) -> None:
    assert len(shown(value)) <= 400
    assert "\n" not in shown(value)
    if isinstance(value, int | float | datetime.date) and not isinstance(value, bool):
        whole = not isinstance(value, int) or abs(value) < 10**18
        assert shown(value) == str(value) or not whole
        assert not isinstance(value, float) or math.isnan(value) or float(shown(value)) == value


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "steps: 1\nseed: 2\nsteps: 3",
            "line 3, column 1: 'steps' is given twice, first in line 1",
        ),
        ("{steps: 1, 'steps': 1}", "line 1, column 12: 'steps' is given twice"),
        ("- at_step: 1\n  at_step: 2", "line 2, column 3: 'at_step' is given twice"),
        ("a: 2026-13-45", "line 1, column 4: '2026-13-45' cannot be read as timestamp. Quote it"),
    ],
)
def test_what_yaml_would_pass_over_is_refused_with_its_line(text: str, message: str) -> None:
    with pytest.raises(YamlRefused) as caught:
        parse_yaml(text)
    assert str(caught.value).startswith(message)


def test_a_key_may_replace_one_that_was_merged_in() -> None:
    text = "a: &a {x: 1, y: 1}\nb: &b {<<: *a, x: 2}\nc: {<<: *b, y: 3}"
    assert parse_yaml(text)["c"] == {"x": 2, "y": 3}
