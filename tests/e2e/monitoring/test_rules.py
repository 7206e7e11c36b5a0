"""Rules, alerts and dashboards: they are valid, fire when they should, and name what there is."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import promql_parser
import pytest
import yaml
from observe_queries import exported, filled

from deploy.alert_parts import Thresholds
from deploy.alerts import alerts
from deploy.dashboards import BOARDS, build, expressions
from deploy.queries import Jobs
from deploy.rules import recording_rules, rule_file
from tests.e2e.monitoring.conftest import program

DEPLOY = Path(__file__).parents[3] / "deploy"
PROMETHEUS = DEPLOY / "prometheus"
NAMES = [alert.name for alert in alerts(Jobs(), Thresholds())]
ADDED = {"cluster", "namespace", "job", "instance"}
"""Labels that Prometheus adds."""
RECORDED = [name for name, _ in recording_rules(Jobs())]


def run(*command: str | Path) -> None:
    found = subprocess.run(command, capture_output=True, text=True)
    assert found.returncode == 0, found.stdout + found.stderr


def test_rules_are_valid_and_those_that_are_kept() -> None:
    kept = yaml.safe_load((PROMETHEUS / "rules.yml").read_text())
    assert kept == yaml.safe_load(rule_file(Jobs(), Thresholds())), "python -m deploy.rules"
    run(program("promtool"), "check", "rules", PROMETHEUS / "rules.yml")


@pytest.mark.parametrize("halted_for", ["30m", pytest.param("8h", marks=pytest.mark.chaos)])
def test_each_alert_fires_for_one_job_and_nearly_for_another(tmp_path, halted_for) -> None:
    # promtool renders a firing alert's text for every minute, which is slow for a halted job.
    text = (PROMETHEUS / "tests.yml").read_text()
    assert "eval_time: 8h" in text
    (tmp_path / "tests.yml").write_text(text.replace("eval_time: 8h", f"eval_time: {halted_for}"))
    (tmp_path / "rules.yml").symlink_to(PROMETHEUS / "rules.yml")
    tests = yaml.safe_load(text)["tests"]
    assert sorted(test["name"] for test in tests) == sorted(NAMES)
    for test in tests:
        jobs = {re.findall('job="(\\w+)"', each["series"])[0] for each in test["input_series"]}
        assert jobs >= {"fires", "nearly"}, test["name"]
    run(program("promtool"), "test", "rules", tmp_path / "tests.yml")


@pytest.mark.chaos
def test_a_threshold_that_is_reversed_is_found(tmp_path: Path) -> None:
    rules = (PROMETHEUS / "rules.yml").read_text()
    (tmp_path / "rules.yml").write_text(rules.replace("< 0.9", "> 0.9"))
    (tmp_path / "tests.yml").write_text((PROMETHEUS / "tests.yml").read_text())
    found = subprocess.run(
        [program("promtool"), "test", "rules", tmp_path / "tests.yml"],
        capture_output=True,
        text=True,
    )
    assert found.returncode != 0 and "EverstepGoodputLow" in found.stdout + found.stderr


def test_the_example_of_alertmanager_is_valid() -> None:
    run(program("amtool"), "check-config", PROMETHEUS / "alertmanager.yml")
    run(program("promtool"), "check", "config", "--syntax-only", PROMETHEUS / "prometheus.yml")


@pytest.mark.parametrize("board", BOARDS, ids=lambda board: board.uid)
def test_dashboards_are_those_that_are_kept(board: object) -> None:
    path = DEPLOY / "grafana" / f"{board.uid}.json"  # type: ignore[attr-defined]
    assert path.read_text() == build(board), "python -m deploy.dashboards deploy/grafana"  # type: ignore[arg-type]


def test_no_dashboard_asks_too_much_and_each_panel_says_what_is_bad() -> None:
    for board in BOARDS:
        panels = board.panels
        assert len(panels) <= 12, board.uid
        assert sum(len(panel.queries) for panel in panels) <= 25, board.uid
        for panel in panels:
            assert panel.text.endswith("."), panel.title
            assert all("{JOB" in query for query in panel.queries.values()), panel.title


def test_panels_fit_the_grid_and_no_color_comes_from_the_default_threshold() -> None:
    for board in (json.loads(build(board)) for board in BOARDS):
        assert [link["type"] for link in board["links"]] == ["dashboards"]
        for panel in board["panels"]:
            assert panel["gridPos"]["x"] + panel["gridPos"]["w"] <= 24, panel["title"]
            if panel["type"] not in ("timeseries", "table"):
                assert panel["options"]["colorMode"] == "none", panel["title"]


def selectors(expression: object) -> Iterator[promql_parser.VectorSelector]:
    """All selectors in a parsed expression."""
    if isinstance(expression, promql_parser.VectorSelector):
        yield expression
    for name in ("expr", "lhs", "rhs", "param", "vector_selector", "vs"):
        if (part := getattr(expression, name, None)) is not None:
            yield from selectors(part)
    arguments = getattr(expression, "args", ())
    for part in getattr(arguments, "args", arguments) or ():
        yield from selectors(part)


def all_expressions() -> list[str]:
    ruled = [expression for _, expression in recording_rules(Jobs())]
    return [*ruled, *(alert.expression for alert in alerts(Jobs(), Thresholds())), *expressions()]


def test_queries_name_only_what_is_exported() -> None:
    known = exported()
    texts = " ".join(alert.description for alert in alerts(Jobs(), Thresholds()))
    assert set(re.findall(r"everstep[_:]\w+", texts)) <= {*known, *RECORDED}
    for expression in all_expressions():
        for selector in selectors(promql_parser.parse(filled(expression))):
            if selector.name in (*RECORDED, "up"):
                continue
            assert selector.name in known, f"{selector.name} in {expression}"
            labels = {matcher.name for matcher in selector.matchers.matchers}
            assert labels <= known[selector.name] | ADDED, f"{labels} in {expression}"
        grouped = {
            name for by in re.findall(r"by \(([^)]*)\)", expression) for name in by.split(", ")
        }
        assert grouped <= ADDED.union(*known.values()), f"{grouped} in {expression}"


def test_a_selector_applies_to_recorded_series_as_far_as_they_have_its_labels() -> None:
    jobs = Jobs('team="a,job=\'b\'", job=~"c|d"')
    for expression in (
        *(expression for _, expression in recording_rules(jobs)),
        *(alert.expression for alert in alerts(jobs, Thresholds())),
    ):
        for selector in selectors(promql_parser.parse(expression)):
            values = {matcher.name: matcher.value for matcher in selector.matchers.matchers}
            assert values["job"] == "c|d", expression
            assert ("team" in values) == (selector.name not in RECORDED), expression


def test_a_query_with_a_misspelt_name_is_found() -> None:
    (selector,) = selectors(promql_parser.parse("rate(everstep_token_total[5m])"))
    assert selector.name not in exported()
