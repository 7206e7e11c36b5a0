"""Collects the rows of the checks and the logs of those that fail, and reports them."""

from __future__ import annotations

import json
import time
import traceback
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from everstep.elastic.run_files.redaction import secrets_of_environment, without_secrets
from everstep.health.classify import describe_exit
from everstep.trainer.tools.selftest.gpu_check import diagnostics, remedies, skips
from everstep.trainer.tools.selftest.gpu_check.session import (
    CheckRefused,
    Machine,
    OutOfTimeError,
    Row,
    RowVerdict,
)


@dataclass(slots=True)
class _Record:
    """What one check has found. Its logs are in `folder`."""

    folder: Path
    began: float = field(default_factory=time.monotonic)
    rows: list[Row] = field(default_factory=list)
    seconds: int | None = None
    """How long it took, once it has ended."""

    @property
    def all_rows(self) -> list[Row]:
        """Its rows, with a failed one if it may have hung."""
        cut_off = Row("the check finishes", RowVerdict.FAILS, "interrupted")
        return self.rows if self.seconds is not None else [*self.rows, cut_off]

    @property
    def holds(self) -> bool:
        return all(row.verdict is not RowVerdict.FAILS for row in self.all_rows)


def row_of_error(error: Exception) -> Row:
    """Return the row with which an error fails its check."""
    if isinstance(error, OutOfTimeError):
        return Row("needs more time", RowVerdict.FAILS, remedy=remedies.MORE_TIME)
    last_line = f"{type(error).__name__}: {error}".strip().splitlines()[-1]
    return Row("the check finishes without an error", RowVerdict.FAILS, last_line)


class Results:
    """What the checks have found so far. Their files are in `folder`.

    `output` is written after every change, because the command may be killed at any time.
    """

    def __init__(self, folder: Path, output: Path) -> None:
        self.folder = folder
        self.machine: Machine | None = None
        self.expected: Sequence[str] = ()
        """The names of the checks that are to run."""
        self._output = output
        self._checks: dict[str, _Record] = {}
        self._began = time.monotonic()

    @property
    def holds(self) -> bool:
        """Whether all checks have ended, and none has failed."""
        return not self._not_begun and all(it.holds for it in self._checks.values())

    def begin(self, name: str, folder: Path) -> None:
        """Note that a check begins, whose logs are in `folder`."""
        self._checks[name] = _Record(folder)
        self._write()

    def add(self, name: str, row: Row) -> None:
        """Add a row to a check that has begun."""
        self._checks[name].rows.append(row)
        self._write()

    def end(self, name: str, exit_code: int = 0) -> None:
        """Note that a check's process has ended."""
        check = self._checks[name]
        check.seconds = round(time.monotonic() - check.began)
        if exit_code:
            check.rows.append(Row("the check finishes", RowVerdict.FAILS, describe_exit(exit_code)))
        self._write()

    @contextmanager
    def checking(self, name: str) -> Iterator[None]:
        """Let an error of the `with` block fail as a check, whose logs are in the folder `name`."""
        try:
            yield
        except CheckRefused:
            raise
        except Exception as error:
            (folder := self.folder / name).mkdir(exist_ok=True)
            (folder / "traceback.log").write_text(traceback.format_exc())
            self.begin(name, folder)
            self.add(name, row_of_error(error))
            self.end(name)

    def verdict_on(self, names: Collection[str]) -> str:
        """Return what these checks have found, in a few words, or "" until all have ended."""
        checks = [self._checks.get(name) for name in names]
        ended = [it for it in checks if it is not None and it.seconds is not None]
        if len(ended) < len(checks):
            return ""
        if not all(it.holds for it in ended):
            return "FAILS"
        is_tried = [not row.remedy for it in ended for row in it.rows]
        return "holds" if all(is_tried) else "holds in part" if any(is_tried) else "is skipped"

    def report(self) -> None:
        """Print the results, and write them with all that a bug report needs."""
        self._write()
        rows = self._rows
        skipped = skips.find(rows)
        _print(f"{self.machine or 'No GPU was examined'}; {self._seconds} s", rows)
        skips.show(skipped)
        print(
            f"The results are in {self._output}, for a bug report. All logs are in {self.folder}."
        )
        if self._not_begun or any(it.seconds is None for it in self._checks.values()):
            print("Interrupted. The remaining checks have not run.")
        elif not rows:
            print("Interrupted. No check has run.")
        else:
            print(self._outcome(), skips.count(skipped, len({name for name, _ in rows})))

    @property
    def _seconds(self) -> int:
        return round(time.monotonic() - self._began)

    @property
    def _not_begun(self) -> list[str]:
        return [name for name in self.expected if name not in self._checks]

    @property
    def _rows(self) -> list[tuple[str, Row]]:
        return [(name, row) for name, check in self._checks.items() for row in check.all_rows]

    @cached_property
    def _surroundings(self) -> dict[str, object]:
        return {
            "versions": diagnostics.versions(),
            "host": diagnostics.host(),
            "environment": diagnostics.environment(),
        }

    def _write(self) -> None:
        failed = {name: it.folder for name, it in self._checks.items() if not it.holds}
        contents = {
            "holds": self.holds and bool(self._checks),
            "seconds": self._seconds,
            "machine": self.machine and asdict(self.machine),
            **self._surroundings,
            "rows": [{"check": name, **asdict(row)} for name, row in self._rows],
            "seconds_by_check": {name: it.seconds for name, it in self._checks.items()},
            "skipped": [asdict(skip) for skip in skips.find(self._rows)],
            "not_begun": self._not_begun,
            "logs": {name: diagnostics.logs(folder) for name, folder in failed.items()},
        }
        shown = without_secrets(contents, secrets_of_environment())
        self._output.write_text(json.dumps(shown, indent=2) + "\n")

    def _outcome(self) -> str:
        if all(row.remedy for _, row in self._rows):
            return "No check has run."
        return "All checks that ran have passed." if self.holds else "At least one check failed."


def _print(title: str, rows: list[tuple[str, Row]]) -> None:
    table = Table("check", "item", "value", "result", title=title, title_justify="left")
    before = None
    for name, row in rows:
        figure = f"{row.figure:.4g}" if isinstance(row.figure, float) else str(row.figure)
        verdict = Text(row.verdict, "bold red" if row.verdict is RowVerdict.FAILS else "")
        table.add_row("" if name == before else name, row.what, Text(figure), verdict)
        before = name
    Console().print(table)
