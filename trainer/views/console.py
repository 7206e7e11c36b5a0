"""The console that commands print their tables to."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.console import Console

PLAIN_COLUMNS = 120
"""The width of output that goes to a file or a pipe, unless COLUMNS is set."""


def console() -> Console:
    """Return a rich console for standard output."""
    # Imported here, so that --help stays quick.
    from rich.console import Console

    output = Console()
    if output.is_terminal or "COLUMNS" in os.environ:
        return output
    return Console(width=PLAIN_COLUMNS)
