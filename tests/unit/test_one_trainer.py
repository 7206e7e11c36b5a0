"""Only the section about migrating speaks of the training loop that everstep used to have."""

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


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_manual_never_mentions_a_second_loop(page):
    text = page.read_text().partition("## Migrate a run of the frozen loop")[0]
    paragraphs = (" ".join(each.split()) for each in re.split(r"\n[\n|]", text))
    assert [each for each in paragraphs if LOOPS.search(each)] == []
