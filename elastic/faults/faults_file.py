"""Reading and writing a faults file, which is a YAML list of faults.

Faults are numbered from 1 by their position in the file, so a message about fault 3 is about the
third entry. All invalid entries are reported at once, each with the field and the allowed values.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec
import yaml

from everstep.elastic.config.limits import MAX_PROBLEMS, first_problems
from everstep.elastic.config.yaml_file import YamlRefused, read_yaml, shown
from everstep.elastic.faults.parsing import fault_of
from everstep.elastic.faults.schema import Fault, FaultsError


def load_faults(path: Path) -> tuple[Fault, ...]:
    """Read a faults file.

    Raises FaultsError if the file has no faults or has invalid entries, with one line per entry.
    """
    try:
        entries = read_yaml(path)
    except YamlRefused as error:
        raise FaultsError(str(error)) from None
    if entries in (None, []):
        raise FaultsError(f"{path} contains no faults. Add some, or omit --faults.")
    if not isinstance(entries, list):
        raise FaultsError(
            f"{path} contains {shown(entries)}, but must contain a list. Start each fault with "
            "'- at_step: ...'."
        )
    faults: list[Fault] = []
    problems: list[str] = []
    for number, entry in enumerate(entries, start=1):
        try:
            faults.append(fault_of(number, entry))
        except FaultsError as error:
            problems.append(f"fault {number}: {error}")
            if len(problems) > MAX_PROBLEMS:
                break
    if problems:
        raise FaultsError("\n".join([f"{path} cannot be used:", *first_problems(problems)]))
    return tuple(faults)


def dump_faults(faults: Iterable[Fault]) -> str:
    """Return the text of a faults file with these faults, for the other processes of a run."""
    entries = []
    for fault in faults:
        entry = msgspec.to_builtins(fault) | {"id": None, "args": dict(fault.args) or None}
        entries.append({name: value for name, value in entry.items() if value is not None})
    return yaml.safe_dump(entries, sort_keys=False)
