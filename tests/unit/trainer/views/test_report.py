"""A run as one HTML page."""

from __future__ import annotations

import json
import math
import re
from html.parser import HTMLParser
from pathlib import Path

import pytest
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.views.charts import MAX_POINTS, Point, Series, step_chart
from everstep.trainer.views.report import MAX_ROWS, report
from tests.run_settings import write_settings
from tests.unit.elastic.run_files.scripted_run import Run
from tests.unit.trainer.views.report_runs import NASTY, Entries, failure, plan, steps, write


def losses(*points: Point) -> Series:
    found = Series()
    for point in points:
        found.add(*point)
    return found


class _Tags(HTMLParser):
    """Checks that all elements are closed in their order."""

    VOID = ("meta", "rect", "line", "polyline", "circle")

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.seen: set[str] = set()

    def handle_starttag(self, tag: str, attrs: object) -> None:
        self.seen.add(tag)
        if tag not in self.VOID or tag in ("line", "circle"):
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: object) -> None:
        self.seen.add(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def test_a_page_is_whole_and_asks_for_nothing(tmp_path: Path) -> None:
    slots = {f"replica 0 slot {slot}": f"node0/{slot}#1" for slot in range(4)}
    journal = [
        {"event": "start", "at": 99.0, "job": NASTY},
        plan(100.0, 1, slots),
        failure(107.0, 3, 1),
        plan(107.5, 2, {"replica 0 slot 1": None}),
        {"event": "finish", "at": 120.0, "outcome": "halted", "reason": NASTY},
    ]
    lines = steps(10)
    lines[4]["loss"] = None
    write(tmp_path / "run", journal, lines)
    write_settings(tmp_path / "run" / "config.yaml", f"job: {NASTY}")
    page = report(tmp_path / "run", tmp_path / "run")
    tags = _Tags()
    tags.feed(page)
    assert tags.open == []
    assert "script" not in tags.seen
    assert not re.search(r'(?:src|href|url)\s*[=(]\s*"?http', page)
    assert "node0/1" in page and "iteration 5: nan" in page and "3 more, unchanged" in page


def test_the_page_of_a_long_run_is_bounded(tmp_path: Path) -> None:
    number = 3000
    journal: Entries = [{"event": "start", "at": 99.0, "job": "demo"}]
    for each in range(number):
        slots = {f"replica {each % 1000} slot 0": None if each % 2 else "node0/1#1"}
        journal += [failure(104.0 + each, each, each), plan(104.5 + each, each + 1, slots)]
    write(tmp_path, journal, steps(20_000))
    page = report(tmp_path)
    assert len(page) < 2_000_000
    assert page.count("<td>1970-") == MAX_ROWS


@pytest.mark.parametrize("number", [10, MAX_POINTS, 100_000])
def test_thinning_keeps_extremes_and_what_is_near_a_failure(number: int) -> None:
    points = [Point(step, math.sin(step)) for step in range(number)]
    points[number // 2] = Point(number // 2, 50.0)
    kept = frozenset((7, 8, 9))
    found = losses(*points).thinned(kept)
    assert len(found) <= MAX_POINTS + len(kept) + 2
    assert {points[0], points[-1], points[number // 2]} <= set(found)
    assert {point.step for point in found} >= kept


def test_a_run_without_a_loss_has_no_chart() -> None:
    assert step_chart("loss", losses()) == ""
    assert step_chart("loss", losses(Point(0, math.nan))) == ""
    assert "polyline" in step_chart("loss", losses(Point(0, 1.0), Point(1, 1.0)))


def test_steps_that_are_taken_again_are_drawn_once() -> None:
    again = losses(Point(0, 3.0), Point(1, 2.0), Point(2, 1.0), Point(1, 4.0))
    assert again.thinned(frozenset()) == [Point(0, 3.0), Point(1, 4.0)]


def test_the_throughput_curve_falls_at_the_failure(tmp_path: Path) -> None:
    gpus = {"gpus": 4, "flops": 8e14, "peak_flops": 2e14}
    run = Run().steps(10, 2.0, **gpus).fail().plan(0.5).steps(10, 4.0, **gpus)
    page = report(run.write(tmp_path))
    (chart,) = re.findall("tokens per second by iteration</title>(.*?)</svg>", page, re.S)
    (points,) = re.findall('<polyline class="own" points="(.*?)"', chart)
    xs, ys = zip(*(map(float, each.split(",")) for each in points.split()), strict=True)
    (mark,) = re.findall('class="failed" x1="(.*?)" .* y2="(.*?)"', chart)
    failed_at, zero = map(float, mark)
    assert failed_at == xs[10]
    assert zero - ys[10] == pytest.approx((zero - ys[9]) / 2, abs=0.1)
    # 20,000 tokens and 16,000 TFLOP in 60 s, on 4 GPUs of 200 TFLOP/s.
    assert "333 tokens/s, 83.3 tokens/s/GPU, 66.7 TFLOP/s/GPU, 33.3% MFU" in page


def dots(page: str, chart: str) -> dict[str, str]:
    """The place of each point of a short curve, by its tooltip."""
    (drawn,) = re.findall(f"{chart} by iteration</title>(.*?)</svg>", page, re.S)
    found = re.findall('"dot own" cx="(.*?)".*?<title>iteration (.*?)<', drawn)
    return {title: place for place, title in found}


def test_validation_loss_gradient_norm_and_learning_rate_line_up_with_the_loss(tmp_path) -> None:
    run = Run().steps(2, 1.0, grad_norm=4.0, learning_rate=2e-11)
    run.steps(1, 1.0, grad_norm=None, learning_rate=1e-11, valid_loss=2.5)
    page = report(run.write(tmp_path))

    norms = dots(page, "the gradient norm")
    assert [*norms] == ["1: 4", "2: 4"] and "iteration 3: nan" in page
    assert [*dots(page, "the learning rate")] == ["1: 2e-11", "2: 2e-11", "3: 1e-11"]
    assert ">1.5e-11<" in page
    assert dots(page, "the validation loss") == {"2: 2.5": norms["2: 4"]}


def test_a_rollback_removes_later_validations_before_the_next_one() -> None:
    series = Series()
    for step, value in (2, 3.0), (3, None), (4, 9.0), (3, None):
        series.add_known(step, value)
    assert series.thinned(frozenset()) == [Point(2, 3.0)]


def test_a_page_says_what_is_left_out(tmp_path: Path) -> None:
    journal = [{"event": "start", "at": 99.0, "job": "demo"}, {"event": "new", "at": 99.5}]
    write(tmp_path, journal, steps(3))
    with (tmp_path / "steps.jsonl").open("a") as file:
        file.write('{"step": 3')
    page = report(tmp_path)
    assert "The last line of steps.jsonl is incomplete" in page
    assert "does not know are ignored: new (1)" in page


def test_the_command_refuses_what_it_cannot_read_or_write(tmp_path: Path) -> None:
    output = ["--output", str(tmp_path / "none" / "page.html")]
    assert CliRunner().invoke(app, ["report", str(tmp_path), *output]).exit_code == 2
    write(tmp_path / "run", [{"event": "start", "at": 99.0, "job": "demo"}], [])
    assert CliRunner().invoke(app, ["report", str(tmp_path / "run"), *output]).exit_code == 2
    output = ["--output", str(tmp_path / "page.html")]
    assert CliRunner().invoke(app, ["report", str(tmp_path / "run"), *output]).exit_code == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ["--hub-token=hush-hush"],
        ["--wandb-api-key", "it's <hush> & " * 20],
        ["+logger.password=hush hush"],
        ["--hub", '{"name": "x", "api_key": "hush-hush"}'],
        ["--data", "https://me:hush@example.com/x?a=1&token=hush-hush"],
        ["-c", "python train.py --secret 'hush hush' --lr 1"],
        ["--header", "Authorization: Bearer hush-hush"],
    ],
)
def test_report_and_status_hide_the_secrets_of_the_command(
    tmp_path: Path, arguments: list[str]
) -> None:
    harmless = ["--moe-token-dispatcher-type", "alltoall", "--use-auth", "--max-tokens=1000000"]
    ended = {"event": "finish", "at": 101.0, "outcome": "halted", "reason": " ".join(arguments)}
    write(tmp_path, [{"event": "start", "at": 100.0}, ended], [])
    settings = {"script": {"arguments": [*harmless, *arguments]}}
    write_settings(tmp_path / "config.yaml", json.dumps(settings))
    page = report(tmp_path)
    assert all(word in page for word in harmless)
    for text in page, CliRunner().invoke(app, ["status", str(tmp_path), "--json"]).output:
        assert "[redacted]" in text and "hush" not in text


def test_report_leaves_out_the_text_of_flags_that_megatron_does_not_know(tmp_path: Path) -> None:
    public = ["--lr-decay-style", "cosine", "--focus", "2.5", "--stage", "halted"]
    private = ["--pager", "https://chat.example/hush", "--door=hush", "hub.access=hush/2"]
    reason = "https://chat.example/hush refused hush-3, hush-4 and --door=hush"
    journal: Entries = [
        {"event": "start", "at": 100.0},
        {"event": "update_requested", "at": 101.0, "arguments": ["--login", "hush-3"]},
        {"event": "restart", "at": 102.0, "changed": {"script.arguments": [["-u", "hush-4"], []]}},
        {"event": "finish", "at": 103.0, "outcome": "halted", "reason": reason},
    ]
    write(tmp_path, journal, [])
    settings = {"script": {"arguments": [*public, *private, "--blob", "hushAA=="]}}
    write_settings(tmp_path / "config.yaml", json.dumps(settings))
    page, _, listed = report(tmp_path).partition("<h2>Configuration")
    assert "hush" not in page + listed and "[redacted] refused" in page and "halted" in page
    assert all(word in listed for word in public[:-1]) and "halted" not in listed


def test_report_hides_the_secrets_of_any_setting(tmp_path: Path) -> None:
    wrappers = [["env", "HF_TOKEN=hush-1"], ["env", "HF_TOKEN=hush-2"]]
    journal: Entries = [
        {"event": "start", "at": 100.0},
        {"event": "restart", "at": 102.0, "changed": {"script.wrapper": wrappers}},
        {"event": "finish", "at": 103.0, "outcome": "halted", "reason": "hush-1"},
    ]
    write(tmp_path, journal, [])
    settings = {
        "script": {"wrapper": wrappers[1]},
        "megatron": {"resume_arguments": "--hub-token hush-3"},
        "model": {"options": {"api_key": "hush-4"}},
        "store": {"key": "client.key"},
    }
    write_settings(tmp_path / "config.yaml", json.dumps(settings))
    page = report(tmp_path)
    assert "hush" not in page and "client.key" in page


def test_report_hides_the_secrets_of_earlier_commands_and_updates(tmp_path: Path) -> None:
    journal: Entries = [
        {"event": "start", "at": 100.0},
        {"event": "update_requested", "at": 101.0, "arguments": ["--token", "hush<1>"]},
        {"event": "restart", "at": 102.0, "changed": {"script.arguments": [["--key=hush-2"], []]}},
        {"event": "finish", "at": 103.0, "outcome": "halted", "reason": "hush<1> or hush-2"},
    ]
    write(tmp_path, journal, [])
    page = report(tmp_path)
    assert "[redacted] or [redacted]" in page and "hush" not in page


def test_a_batch_of_values_replaces_the_steps_from_its_first_on() -> None:
    series = Series()
    series.add(1, 1.0, 2.0, 3.0, 4.0, 5.0)
    series.add_known(2, None, 7.0, None)
    assert series.thinned(frozenset()) == [Point(1, 1.0), Point(3, 7.0)]
