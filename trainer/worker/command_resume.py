"""Chooses the arguments that a command without hooks gets in order to resume.

Only rank 0 looks for checkpoints, since the nodes' views of a network file system may differ. It
keeps no record of them, so a requeued job finds the same one as a restart would.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import closing
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from everstep.elastic.config.manual import MANUAL
from everstep.elastic.rendezvous.server import Put
from everstep.elastic.wire.client import MessageConnection
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.variables import FOREVER, RendezvousLost, await_value
from everstep.trainer.config.resume_arguments import ResumeArguments

_UNCONFIRMED: Final = (
    "A restart repeats the command unchanged, and everstep cannot confirm that it resumes. Unless "
    "it loads its newest checkpoint by itself, it loses all steps, and needs "
    f"megatron.resume_arguments ({MANUAL}/launchers.md)"
)


class Choice(NamedTuple):
    """The arguments to add, and why the command may not resume all the same."""

    arguments: tuple[str, ...] = ()
    warning: str = ""


def choose(setting: str | None, *, is_restart: bool) -> Choice:
    """Apply megatron.resume_arguments to one start of the command. Raises OSError."""
    resume = ResumeArguments.parse(setting or "")
    if not resume.words:
        return Choice(warning=_UNCONFIRMED)
    if not resume.pattern:
        return Choice(resume.words if is_restart else ())
    matches = (it for it in _matches(Path.cwd(), resume.pattern) if it.suffix != ".tmp")
    found = sorted(matches, key=_recency, reverse=True)
    if found and not resume.markers and found[0].is_dir():
        doubt = f"{found[0]} may be half written. Name its last file in {{newest:PATTERN:FILE}}"
        return Choice(resume.naming(str(found[0])), doubt)
    incomplete = ""
    for checkpoint in found:
        missing = next((it for it in resume.markers if not _matches(checkpoint, it)), None)
        if missing is None:
            return Choice(resume.naming(str(checkpoint)), incomplete)
        incomplete = incomplete or f"{checkpoint} is incomplete, as it has no {missing}"
    if len(found) > 1:
        # One torn save is plausible. With more, FILE is wrong, and a new run would overwrite them.
        raise FileNotFoundError(
            f"{incomplete}, and so are all older ones. Correct FILE in megatron.resume_arguments, "
            "or remove them to begin at step 1"
        )
    why = incomplete or f"Nothing matches {Path.cwd() / resume.pattern}"
    warning = f"{why}. The command gets no megatron.resume_arguments, and may begin at step 1"
    return Choice(warning=warning if found or is_restart else "")


def _matches(folder: Path, pattern: str) -> list[Path]:
    """Expand a pattern like `glob`, which would take unreadable storage for empty."""
    found = [folder]
    for part in Path(pattern).expanduser().parts:
        found = [path for parent in found for path in _entries(parent, part)]
    return found


def _entries(folder: Path, pattern: str) -> list[Path]:
    try:
        if {*"*?["}.isdisjoint(pattern):
            (folder / pattern).stat()
            return [folder / pattern]
        shown = (it for it in folder.iterdir() if it.name[0] != "." or pattern[0] == ".")
        return [path for path in shown if fnmatchcase(path.name, pattern)]
    except (FileNotFoundError, NotADirectoryError):
        return []


def _recency(checkpoint: Path) -> tuple[list[int], list[list[int]], int, Path]:
    """Order checkpoints by the numbers in their names, because a copy changes their times."""
    numbers = [[*map(int, re.findall(r"\d+", name))] for name in reversed(checkpoint.parts)]
    # A name may also contain a loss or a date.
    step = re.findall(r"(?:step|iter|iteration)s?[-_=]?(\d+)", checkpoint.name)
    # A suffix marks something derived, such as checkpoint-5-merged.
    return [*map(int, step)], numbers, -len(checkpoint.name), checkpoint


def share(assignment: RankContext, arguments: Sequence[str] | None) -> None:
    """Give the other ranks the arguments, or None if they must not start. Raises RendezvousLost."""
    agent = assignment.plan.rendezvous
    token = assignment.spec.token
    try:
        with closing(MessageConnection(agent, token, FOREVER.total_seconds())) as connection:
            connection.ask(Put(_key(assignment), msgspec.json.encode(arguments)))
    except OSError as error:
        raise RendezvousLost(f"Cannot reach the rendezvous store at {agent}: {error}") from error


def shared(assignment: RankContext) -> tuple[str, ...] | None:
    """Wait for what rank 0 passes to `share`. Raises RendezvousLost."""
    arguments = msgspec.json.decode(await_value(assignment, _key(assignment)))
    return None if arguments is None else tuple(arguments)


def _key(assignment: RankContext) -> str:
    return f"{assignment.plan.generation}/resume arguments"
