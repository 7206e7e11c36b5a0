"""The site's search finds the right page first. Chromium runs the site's own search worker."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.monitoring.conftest import program

ROOT = Path(__file__).parents[3]
RIGHT_PAGES = {
    "fault tolerance": "failures",
    "resume": "resume",
    "distributed optimizer": "workloads",
    "expert parallel": "workloads",
    "context parallel": "workloads",
    "activation checkpointing": "workloads",
    "gradient accumulation": "workloads",
    "mixed precision": "workloads",
    "MFU": "monitoring",
    "loss spike": "numerics",
    "silent data corruption": "numerics",
    "straggler": "recovery",
    "multi-node": "multi-node",
    "LoRA": "workloads",
    "troubleshooting": "monitoring",
}
# The worker runs in the page, and gets its messages without a thread in between.
SEARCH = """<meta charset="utf-8"><pre id="found"></pre>
<script>
let send, answer;
addEventListener = (_, listener) => send = listener;
postMessage = message => answer = message.data;
</script>
<script src="WORKER"></script>
<script src="input.js"></script>
<script>
(async () => {
  const SETUP = 0, QUERY = 2, found = {};
  await send({data: {type: SETUP, data: {...index, options: {}}}});
  for (const term of terms) {
    await send({data: {type: QUERY, data: term}});
    found[term] = answer.items[0]?.[0].location.split(".html")[0];
  }
  document.getElementById("found").textContent = JSON.stringify(found);
})();
</script>
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    build = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(directory)]
    subprocess.run(build, cwd=ROOT, check=True)
    return directory


def test_each_term_finds_its_page_first(site: Path, tmp_path: Path) -> None:
    (worker,) = site.glob("assets/javascripts/workers/search.*.min.js")
    index = (site / "search/search_index.json").read_text(encoding="utf-8")
    (tmp_path / "input.js").write_text(
        f"const index = {index}, terms = {json.dumps([*RIGHT_PAGES])};", encoding="utf-8"
    )
    (tmp_path / "search.html").write_text(SEARCH.replace("WORKER", worker.as_uri()))
    shown = subprocess.run(
        [
            program("chromium"),
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            f"--user-data-dir={tmp_path / 'profile'}",
            "--dump-dom",
            (tmp_path / "search.html").as_uri(),
        ],
        capture_output=True,
        text=True,
        check=True,
    )
    (found,) = re.findall('<pre id="found">(.*?)</pre>', shown.stdout)
    assert json.loads(found) == RIGHT_PAGES


def test_no_page_loads_anything_from_another_host(site: Path) -> None:
    remote = re.compile(r'<(?:script|link|img|iframe)\b[^>]*(?:src|href)="(?:https?:)?//[^>]*>')
    pages = (page.read_text(encoding="utf-8") for page in site.rglob("*.html"))
    assert [tag for page in pages for tag in remote.findall(page)] == []
