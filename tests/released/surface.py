"""Lists the public names of a version, which users write into scripts, jobs and dashboards.

    python -m tests.released.surface > tests/released/COMMIT/surface.json

This command stores the list for a released commit. `test_released.py` then checks that every name
still exists, unless the changelog has since given an upgrade step for it.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any

import typer
import yaml

from docs.reference.metrics import series
from everstep.ntp.layout import compat
from everstep.trainer.cli.main import app
from everstep.trainer.config.schema import all_settings
from everstep.trainer.launch.exit_codes import ExitCode


def surface() -> dict[str, list[str]]:
    """All names, by kind."""
    chart = yaml.safe_load(Path("helm/everstep/values.yaml").read_text(encoding="utf-8"))
    return {
        "options": sorted(_options(typer.main.get_command(app), "everstep")),
        "settings": sorted(setting.name for setting in all_settings()),
        "metrics": sorted(_metrics()),
        "values of the chart": sorted(_keys(chart, "")),
        "exit codes": [f"{code.value} {code.name}" for code in ExitCode],
        "python": ["everstep.register_state"]
        + [
            f"{compat.__name__}.{name}"
            for name, value in sorted(vars(compat).items())
            if getattr(value, "__module__", None) == compat.__name__ and name[0] != "_"
        ],
    }


def _options(command: Any, name: str) -> Iterator[str]:
    """Each command, alone and with each of its options."""
    yield name
    for parameter in command.params:
        for option in (*parameter.opts, *parameter.secondary_opts):
            if option.startswith("-"):
                yield f"{name} {option}"
    for inner, each in getattr(command, "commands", {}).items():
        yield from _options(each, f"{name} {inner}")


def _metrics() -> Iterator[str]:
    """Each series, alone and with each of its labels."""
    for name, labels, _ in series():
        yield name
        yield from (f"{name}{{{label}}}" for label in labels)


def _keys(tree: Mapping[str, Any], name: str) -> Iterator[str]:
    for key, value in tree.items():
        yield f"{name}{key}"
        if isinstance(value, dict):
            yield from _keys(value, f"{name}{key}.")


if __name__ == "__main__":
    print(json.dumps({"release": version("everstep"), **surface()}, indent=1))
