"""The report as a browser shows it: nothing overlaps, nothing is wider than the window."""

from __future__ import annotations

import json
import re
import subprocess
from html import escape, unescape
from pathlib import Path

import pytest

from everstep.trainer.views.report import report
from tests.e2e.monitoring.conftest import program
from tests.unit.trainer.views.report_runs import failure, plan, steps, write

MEASURE = """
<script>
const root = document.documentElement;
const found = {wide: root.scrollWidth - root.clientWidth, overlaps: []};
const within = (a, b) => Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1
  && Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 3;
const all = (where, what) => [...where.querySelectorAll(what)];
const groups = all(document, 'svg').map(each => all(each, 'text'));
groups.push(all(document, 'h1, h2, dl > div, body > p, body > .wide'));
for (const group of groups) {
  const boxes = group.map(each => each.getBoundingClientRect());
  for (let i = 0; i < group.length; i++)
    for (let j = i + 1; j < group.length; j++)
      if (within(boxes[i], boxes[j]))
        found.overlaps.push([group[i].textContent.slice(0, 40), group[j].textContent.slice(0, 40)]);
}
const output = document.createElement('pre');
output.id = 'found';
output.textContent = JSON.stringify(found);
parent.document.body.append(output);
</script>
"""


def metrics_of(step: int) -> dict[str, float | None]:
    valid_loss = None if step % 50 else 3.0 - step / 100
    usual = {"tokens": 4_200_000, "grad_norm": 0.5, "learning_rate": 1.25e-7 * step}
    return usual | {"valid_loss": valid_loss}


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The report of a run with some failures."""
    run_dir = tmp_path_factory.mktemp("run")
    slots: dict[str, str | None] = {
        f"replica {replica} slot {slot}": f"node{replica}/{slot}#1"
        for replica in range(2)
        for slot in range(4)
    }
    journal = [{"event": "start", "at": 99.0, "job": "demo"}, plan(100.0, 1, slots)]
    for number in range(12):
        at = 110.0 + 15 * number
        vacant = {f"replica 1 slot {number % 4}": None if number % 2 else f"node1/1#{number + 2}"}
        journal += [failure(at, number, number + 1), plan(at + 0.5, number + 2, vacant)]
    write(run_dir, journal, [line | metrics_of(line["step"]) for line in steps(200)])
    path = run_dir / "page.html"
    path.write_text(report(run_dir, run_dir).replace("</body>", f"{MEASURE}</body>"))
    return path


def framed(page: Path, width: int) -> str:
    """A page with `page` in a frame: a browser's own window is never narrower than 500 pixels."""
    style = f"width:{width}px;height:1000px;border:0"
    return f'<!doctype html><body><iframe style="{style}" srcdoc="{escape(page.read_text())}">'


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
@pytest.mark.parametrize("width", [1400, 400])
def test_nothing_overlaps_at_any_width(page: Path, width: int, dark: bool, tmp_path: Path) -> None:
    (tmp_path / "frame.html").write_text(framed(page, width))
    shown = subprocess.run(
        [
            program("chromium"),
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--enable-logging=stderr",
            f"--user-data-dir={tmp_path / 'profile'}",
            "--window-size=1500,1100",
            *(["--force-dark-mode"] if dark else []),
            "--dump-dom",
            (tmp_path / "frame.html").as_uri(),
        ],
        capture_output=True,
        text=True,
        check=True,
    )
    (text,) = re.findall('<pre id="found">(.*?)</pre>', shown.stdout)
    assert json.loads(unescape(text)) == {"wide": 0, "overlaps": []}
    assert "CONSOLE" not in shown.stderr, shown.stderr
