"""The package's page has no link that leads nowhere."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
HOME = "https://example.com/somebody/everstep"
SETUP = runpy.run_path(str(ROOT / "setup.py"))


@pytest.mark.parametrize("home", [HOME, ""])
def test_links_lead_into_the_repository_or_there_are_none(home: str) -> None:
    text = SETUP["page"](README, home)
    targets = re.findall(r'\]\(([^)\s]+)\)|src="([^"]+)"', text)
    places = [next(filter(None, found)) for found in targets]
    assert bool(places) == bool(home)
    for place in places:
        path = re.fullmatch(rf"{HOME}/(?:raw|blob)/main/([^#]+)(?:#.*)?", place)
        assert path and (ROOT / path[1]).exists(), place


def test_the_text_stays() -> None:
    words = re.compile(r"!?\[([^\]]*)\]\([^)]*\)|<img[^>]*>")
    bare = [words.sub("", text) for text in (README, SETUP["page"](README, HOME))]
    assert bare[0] == bare[1]
    assert SETUP["page"]("See [the guide](docs/quickstart.md).", "") == "See the guide."


def test_the_page_has_addresses_if_the_project_has_one() -> None:
    assert SETUP["addresses"]("") == {}
    assert SETUP["addresses"](HOME)["Source"] == HOME
