"""Every setting is described for people and for editors, from one declaration."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from builders import DEMO
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.config.schema import (
    allowed,
    describe_all,
    describe_common,
    json_schema,
    with_entries,
)


def output(*arguments: str) -> str:
    result = CliRunner().invoke(app, ["config", *arguments])
    assert result.exit_code == 0, result.output
    return result.stdout


def test_by_default_only_the_common_settings_are_described() -> None:
    described = [line.partition(":")[0] for line in output().splitlines() if line[:1].isalpha()]
    assert len(described) == 15 and {"notify.command", "cluster.spare_devices"} < {*described}
    assert "everstep config --all" in describe_common(80)
    assert "health.heartbeat_seconds" not in describe_common(80)


def test_grep_finds_the_name_of_any_setting_without_all() -> None:
    assert {each.name for each in with_entries()} <= {it.rstrip(":") for it in output().split()}


def test_a_setting_names_its_page_by_a_path_that_exists() -> None:
    pages = re.findall(r"[^\s(]+\.md", output("--all"))
    assert pages and all(Path(page).is_absolute() and Path(page).is_file() for page in pages)


def test_in_a_pipe_each_setting_is_one_line() -> None:
    lines = [line for line in output("--all").splitlines() if not line.startswith("# ")]
    names = [line.partition(":")[0] for line in lines]
    assert sorted(names) == sorted(each.name for each in with_entries())
    assert any(line.startswith("train.batch_ramp[].steps: required  Number") for line in lines)
    (lease,) = [line for line in lines if line.startswith("health.lease_seconds")]
    assert lease.startswith(
        "health.lease_seconds: 15 s  Seconds after an agent's last lease renewal"
    )
    assert lease.endswith("Allowed: a number from 0.1 to 10,000,000 s.")


def test_the_list_begins_with_the_settings_for_users_under_headings() -> None:
    first = output("--all").partition("# Filled in by everstep\n")[0].splitlines()
    assert first[0] == "# Nodes, GPUs and spares"
    assert first[first.index("# Prometheus") + 1].startswith("metrics.port: ")
    assert "megatron.snapshots" in "".join(first) and "megatron.state_bytes" not in "".join(first)


def test_a_narrow_terminal_cuts_no_line() -> None:
    lines = describe_all(60).splitlines()
    assert max(map(len, lines)) <= 60
    assert "train.steps: required" in lines


@pytest.mark.parametrize(
    ("schema", "words"),
    [
        ({"type": "number", "exclusiveMinimum": 0, "maximum": 1}, "a number above 0, at most 1"),
        (
            {"type": "integer", "minimum": 0, "exclusiveMaximum": 2**63},
            "a whole number from 0, below 2^63",
        ),
        ({"type": "number", "exclusiveMinimum": 0}, "a number above 0"),
        (
            {"type": "integer", "minimum": 1, "maximum": 10**6, "unit": "bytes"},
            "a whole number from 1 to 1,000,000 bytes",
        ),
        ({"anyOf": [{"type": "boolean"}, {"type": "null"}]}, "true or false or null"),
        ({"enum": ["a", "b"]}, "one of a, b"),
    ],
)
def test_bounds_are_written_as_people_write_them(schema: dict[str, Any], words: str) -> None:
    assert allowed(schema) == words


def test_an_editor_accepts_the_demo_and_refuses_what_the_product_refuses() -> None:
    jsonschema = pytest.importorskip("jsonschema")
    validator = jsonschema.Draft202012Validator(yaml.safe_load(output("--schema")))
    validator.check_schema(json_schema())
    demo = yaml.safe_load(DEMO.read_text())
    validator.validate(demo)
    for section, name, value in (
        ("train", "stepz", 1),
        ("train", "steps", True),
        ("train", "steps", 10**20),
        ("spike", "rule", "mine"),
        ("health", "lease_seconds", 1e-9),
    ):
        wrong = {**demo, section: {**demo.get(section, {}), name: value}}
        assert not validator.is_valid(wrong), (section, name)
    assert not validator.is_valid(demo | {"job": "My Job"})
    assert not validator.is_valid(demo | {"trian": {}})
