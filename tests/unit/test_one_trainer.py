"""Only the page about migrating speaks of the training loop that everstep used to have."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("examples/**/README.md")])
LOOPS = re.compile(
    r"(megatron's|everstep's|frozen|both|either|two) (own )?(training )?loop"
    r"|--loop\b|own.loop/|everstep\.train\b|everstep (init|script|model)\b",
    re.IGNORECASE,
)


@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if page.name != "migration.md"],
    ids=lambda page: str(page.relative_to(ROOT)),
)
def test_manual_never_mentions_a_second_loop(page):
    paragraphs = (" ".join(each.split()) for each in re.split(r"\n[\n|]", page.read_text()))
    assert [each for each in paragraphs if LOOPS.search(each)] == []
