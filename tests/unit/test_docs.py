"""The manual's generated pages match the code, its links work, and it stays short.

EVERSTEP_REWRITE=1 rewrites the picture; look at it before you keep it.
"""

import os
import re
import runpy
from collections.abc import Iterator
from pathlib import Path

import pytest

from docs.reference.pages import PAGES, generate

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = [
    *sorted(ROOT.glob("*.md")),
    ROOT / "tests/README.md",
    ROOT / "tests/emulator/README.md",
    ROOT / "tests/stub_gpus/README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted(ROOT.glob("examples/**/README.md")),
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


def test_the_architecture_page_lists_all_modules() -> None:
    script = runpy.run_path(str(ROOT / "docs" / "draw_architecture.py"))
    assert script["PAGE"].read_text(encoding="utf-8") == script["page"](), (
        "docs/architecture.md is stale. Run `python docs/draw_architecture.py`."
    )


@pytest.mark.parametrize("name", PAGES)
def test_a_generated_page_is_up_to_date(name: str) -> None:
    assert (ROOT / "docs" / name).read_text(encoding="utf-8") == generate(name), (
        f"docs/{name} is stale. Run `python -m docs.reference`."
    )


def test_pages_that_the_code_and_the_chart_name_exist() -> None:
    broken = []
    for folder in ("deploy", "elastic", "health", "helm", "ntp", "trainer"):
        for path in (ROOT / folder).rglob("*"):
            if path.suffix not in (".py", ".yaml", ".yml", ".json", ".tpl", ".txt"):
                continue
            text = path.read_text(encoding="utf-8").replace("{MANUAL}/", "docs/")
            for page, anchor in re.findall(r"(docs/[\w/-]+\.md)#?([\w-]*)", text):
                if not (ROOT / page).exists() or (anchor and anchor not in _anchors(ROOT / page)):
                    broken.append((path, page, anchor))
    assert broken == []


@pytest.mark.parametrize("cluster", ["slurm", "kubernetes"])
def test_a_newcomer_reads_at_most_5000_words(cluster: str) -> None:
    pages = ("README.md", "docs/quickstart.md", "docs/failures.md", f"docs/{cluster}.md")
    words = {page: len((ROOT / page).read_text(encoding="utf-8").split()) for page in pages}
    assert sum(words.values()) <= 5000, f"Move details to the reference: {words}"


def test_the_written_manual_has_at_most_24_pages_and_28600_words() -> None:
    pages = [ROOT / "README.md", *(it for it in ROOT.glob("docs/*.md") if it.name not in PAGES)]
    texts = {page.name: page.read_text(encoding="utf-8") for page in pages}
    words = {name: len(text.partition("<!-- Generated")[0].split()) for name, text in texts.items()}
    assert len(words) <= 24 and sum(words.values()) <= 28600, f"Say each thing once: {words}"


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_lead_to_files_and_headings_that_exist(document: Path) -> None:
    broken = []
    for link in _relative_links(document):
        path, _, anchor = link.partition("#")
        target = (document.parent / path).resolve() if path else document
        if not target.exists() or (anchor and anchor not in _anchors(target)):
            broken.append(link)
    assert broken == []


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_named_files_and_folders_exist(document: Path) -> None:
    named = re.findall(
        r"`((?:benchmarks|configs|deploy|docs|elastic|examples|health|ntp|tests|trainer)/[\w/.]*)`",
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
