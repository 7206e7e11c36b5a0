"""The checkout's location, and the entry point of every benchmark."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

from everstep.trainer.tools.selftest.commands import RunError

ROOT = Path(__file__).resolve().parents[2]


def run_main(main: Callable[[], None]) -> None:
    """Run a benchmark's main function. A failed program or Ctrl-C ends it without a traceback."""
    # Objects sent to a rank must be importable by name, and a rank has a different `__main__`.
    program = sys.modules["__main__"].__spec__
    if program is not None:
        main = getattr(import_module(program.name), main.__name__)
    try:
        main()
    except RunError as error:
        sys.exit(f"The benchmark failed: {error}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
