"""A Megatron user meets the frozen loop only in its own sections of the manual and of `--help`."""

import re
from pathlib import Path

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.config.frozen_notes import FROZEN, NOTE
from everstep.trainer.config.schema import describe, with_entries

DOCS = Path(__file__).resolve().parents[2] / "docs"
FOR_CONTRIBUTORS = ("architecture.md", "development.md")
GENERAL = sorted(path.name for path in DOCS.glob("*.md") if path.name not in FOR_CONTRIBUTORS)
SIGNPOSTS = ("glossary.md", "runbook.md", "troubleshooting.md")
"""The pages for someone who may be on that loop unawares. One paragraph of each may point to it."""
LOOPS = re.compile(
    r"(megatron's|everstep's|frozen|both|either|two) (own )?(training )?loop"
    r"|--loop everstep|own-loop/|everstep\.train\b|everstep (init|script|model)\b",
    re.IGNORECASE,
)


def mentions(text):
    """Return the paragraphs and table rows that tell the loops apart."""
    paragraphs = (" ".join(each.split()) for each in re.split(r"\n[\n|]", text))
    return [each for each in paragraphs if LOOPS.search(each)]


def shared_commands(command, words=()):
    yield " ".join(words)
    for name, inner in getattr(command, "commands", {}).items():
        if inner.rich_help_panel != FROZEN:
            yield from shared_commands(inner, (*words, name))


def help_of(command):
    result = CliRunner().invoke(app, [*command.split(), "--help"])
    assert result.exit_code == 0, result.output
    return " ".join(re.sub(r"\x1b\[[\d;]*m", "", result.stdout).replace("│", "").split())


@pytest.mark.parametrize("page", GENERAL)
def test_general_page_does_not_speak_of_loops(page):
    found = mentions((DOCS / page).read_text(encoding="utf-8"))
    allowed = 1 if page in SIGNPOSTS else 0
    assert len(found) <= allowed, f"Move this to docs/own-loop, or after '{NOTE}': {found}"


@pytest.mark.parametrize("page", GENERAL)
def test_general_page_names_no_setting_that_a_megatron_job_rejects(page):
    rejected = {each.name for each in with_entries() if each.scope.rejected_by == "megatron"}
    named = re.findall(r"\w+(?:\.\w+)+", (DOCS / page).read_text(encoding="utf-8"))
    assert rejected.intersection(named) == set()


@pytest.mark.parametrize("command", [*shared_commands(get_command(app))])
def test_help_names_the_frozen_loop_only_at_its_end(command):
    general = help_of(command).partition(FROZEN)[0].partition(NOTE)[0]
    assert "--help" in general and mentions(general) == []


def test_help_and_reference_keep_the_options_and_notes_of_the_frozen_loop():
    general, frozen = help_of("run").split(FROZEN)
    reference = (DOCS / "own-loop/reference.md").read_text(encoding="utf-8")
    for text in ("--from-step", "--new-stage", "also runs on CPUs"):
        assert text not in general and text in frozen and text in reference


def test_list_of_settings_for_megatron_does_not_speak_of_loops():
    assert mentions(describe(None, "megatron")) == []
