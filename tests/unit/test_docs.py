"""The picture of the rooms is drawn from the code as it is, and the documents link to what exists.

EVERSTEP_REWRITE=1 rewrites the picture; look at it before you keep it.
"""

import os
import re
import runpy
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = [
    *(ROOT / name for name in ("README.md", "CHANGELOG.md", "tests/emulator/README.md")),
    *sorted((ROOT / "docs").glob("*.md")),
]
REWRITE = os.environ.get("EVERSTEP_REWRITE") == "1"


def test_picture_shows_the_rooms_and_imports_of_the_code() -> None:
    script = runpy.run_path(str(ROOT / "docs" / "draw_architecture.py"))
    drawing, picture = script["drawing"](), script["PICTURE"]
    if REWRITE:
        picture.write_text(drawing, encoding="utf-8")
    assert picture.read_text(encoding="utf-8") == drawing, (
        "docs/architecture.svg differs from the code: python docs/draw_architecture.py rewrites it"
    )


def test_the_table_of_metrics_is_what_is_served() -> None:
    script = runpy.run_path(str(ROOT / "docs" / "list_metrics.py"))
    page = script["PAGE"]
    if REWRITE:
        page.write_text(script["with_table"](page.read_text()))
    assert page.read_text() == script["with_table"](page.read_text()), "EVERSTEP_REWRITE=1"


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_links_lead_to_files_and_headings_that_exist(document: Path) -> None:
    broken = []
    for link in _relative_links(document):
        path, _, anchor = link.partition("#")
        target = (document.parent / path).resolve() if path else document
        if not target.exists() or (anchor and anchor not in _anchors(target)):
            broken.append(link)
    assert broken == []


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_named_files_and_folders_exist(document: Path) -> None:
    named = re.findall(
        r"`((?:benchmarks|configs|deploy|docs|elastic|health|ntp|tests|trainer)/[\w/.]*)`",
        document.read_text(encoding="utf-8"),
    )
    assert [path for path in named if not (ROOT / path).exists()] == []


def _relative_links(document: Path) -> Iterator[str]:
    for link in re.findall(r"\]\(([^)\s]+)\)", document.read_text(encoding="utf-8")):
        if not re.match(r"[a-z]+:", link):
            yield link


def _anchors(document: Path) -> set[str]:
    """The names under which GitHub links to the headings of a document."""
    headings = re.findall(r"^#+ (.+)$", document.read_text(encoding="utf-8"), re.MULTILINE)
    plain = (re.sub(r"[^\w\- ]", "", heading).strip().lower() for heading in headings)
    return {heading.replace(" ", "-") for heading in plain}
