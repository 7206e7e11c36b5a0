"""Collects the rows of the checks and the logs of those that fail, and reports them."""

from __future__ import annotations

import json
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from everstep.elastic.run_files.redaction import secrets_of_environment, without_secrets
from everstep.trainer.selftest.gpu_check import diagnostics, remedies, skips
from everstep.trainer.selftest.gpu_check.session import (
    CheckRefused,
    Machine,
    OutOfTimeError,
    Row,
    RowVerdict,
)


class Results:
    """What the checks have found so far. Their files are in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.machine: Machine | None = None
        self._rows: list[tuple[str, Row]] = []
        self._logs: dict[str, dict[str, str]] = {}
        self._began = time.monotonic()
        self._is_interrupted = False

    @property
    def holds(self) -> bool:
        """Whether no check has failed."""
        return all(row.verdict is not RowVerdict.FAILS for _, row in self._rows)

    @contextmanager
    def checking(self, name: str) -> Iterator[list[Row]]:
        """Yield a list for a check's rows. An error fails this check, and lets the others run."""
        rows: list[Row] = []
        earlier_files = set(self.folder.iterdir())
        logs = {}
        try:
            yield rows
        except CheckRefused:
            raise
        except OutOfTimeError:
            rows.append(Row("needs more time", RowVerdict.FAILS, remedy=remedies.MORE_TIME))
        except Exception as error:
            logs["traceback"] = traceback.format_exc()
            last_line = f"{type(error).__name__}: {error}".strip().splitlines()[-1]
            rows.append(Row("the check finishes without an error", RowVerdict.FAILS, last_line))
        except (KeyboardInterrupt, SystemExit):
            # Of nested blocks, the innermost is the check that may have hung.
            if not self._is_interrupted:
                rows.append(Row("the check finishes", RowVerdict.FAILS, "interrupted"))
            self._is_interrupted = True
            raise
        finally:
            self._rows += [(name, row) for row in rows]
            if any(row.verdict is RowVerdict.FAILS for row in rows):
                own_files = set(self.folder.iterdir()) - earlier_files
                self._logs[name] = logs | diagnostics.logs(self.folder, own_files)

    def report(self, output: Path) -> None:
        """Print the results, and write them to `output` with all that a bug report needs."""
        seconds = round(time.monotonic() - self._began)
        skipped = skips.find(self._rows)
        _print(f"{self.machine or 'No GPU was examined'}; {seconds} s", self._rows)
        skips.show(skipped)
        contents = {
            "holds": self.holds,
            "seconds": seconds,
            "versions": diagnostics.versions(),
            "machine": self.machine and asdict(self.machine),
            "host": diagnostics.host(),
            "environment": diagnostics.environment(),
            "rows": [{"check": name, **asdict(row)} for name, row in self._rows],
            "skipped": [asdict(skip) for skip in skipped],
            "logs": self._logs,
        }
        shown = without_secrets(contents, secrets_of_environment())
        output.write_text(json.dumps(shown, indent=2) + "\n")
        print(f"The results are in {output}, for a bug report. All logs are in {self.folder}.")
        if self._is_interrupted:
            print("Interrupted. The remaining checks have not run.")
        else:
            print(self._outcome(), skips.count(skipped, len({name for name, _ in self._rows})))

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
