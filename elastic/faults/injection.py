"""Submits faults to inject into a running job, as files in the job's run directory.

Each file is named by its fault's number, and has the format of a faults file with one entry. After
the leading controller has read a file, it keeps the file under another name, so no number is used
twice.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from urllib.parse import quote, unquote
from uuid import uuid4

from everstep.elastic.config.yaml_file import YamlRefused, parse_yaml, yaml_text
from everstep.elastic.faults.faults_file import dump_faults
from everstep.elastic.faults.parsing import fault_of
from everstep.elastic.faults.schema import Fault, FaultsError
from everstep.elastic.linux.any_user import user_name
from everstep.elastic.protocol.messages import FIRST_INJECTED, NewFault

FOLDER = "injected"
WAITS = ".waits"
USER_COMMENT = "# Injected by "


def hand_in(run_dir: Path, fault: Fault) -> Path:
    """Submit a fault to inject. Return a file that exists until the job takes the fault.

    Raises OSError.
    """
    (folder := run_dir / FOLDER).mkdir(exist_ok=True)
    partial = folder / f"{uuid4().hex}.partial"
    partial.write_text(f"{USER_COMMENT}{quote(user_name())}\n{dump_faults([fault])}")
    for number in count(FIRST_INJECTED + len(list(folder.glob("*.yaml")))):
        with suppress(FileExistsError):
            os.link(partial, folder / f"{number}.yaml")
            break
    return partial.rename(folder / f"{number}{WAITS}")


def take(run_dir: Path) -> Iterator[NewFault]:
    """Yield each fault submitted to the run directory once. Invalid files stay where they are."""
    with suppress(OSError):
        for path in sorted((run_dir / FOLDER).glob(f"*{WAITS}")):
            with suppress(OSError, ValueError):
                text = yaml_text(path)
                named = re.match(f"{USER_COMMENT}(.*)", text)
                order = NewFault(int(path.stem), text, unquote(named[1]) if named else "")
                if injected(order) is not None:
                    path.unlink()
                    yield order


def injected(order: NewFault) -> Fault | None:
    """Parse the fault in a `NewFault` message, or return None if this version cannot."""
    with suppress(FaultsError, YamlRefused, LookupError, TypeError):
        return fault_of(order.fault, parse_yaml(order.entry)[0])
    return None
