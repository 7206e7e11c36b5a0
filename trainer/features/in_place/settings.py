"""The settings of the interpreter that a script may change, such as variables and log handlers."""

from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import signal
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from everstep.trainer.features.in_place.records import Items
from everstep.trainer.hooks.preloading import set_variables


class Settings:
    """The settings at the start of a run."""

    def __init__(self) -> None:
        self._variables: dict[str, str | None] = dict(os.environ)
        self._folder = Path.cwd()
        self._streams = (sys.stdout, sys.stderr)
        self._excepthook = sys.excepthook
        self._collects = gc.isenabled()
        self._thresholds = gc.get_threshold()
        self._start_method = multiprocessing.get_start_method(allow_none=True)
        # torch installs its handler for the workers of data loaders only once.
        numbers = signal.valid_signals() - {signal.SIGCHLD}
        self._signals = {number: signal.getsignal(number) for number in numbers}
        self._filters = [*warnings.filters]
        self._lists = (
            Items(sys.path),
            Items(sys.meta_path),
            Items(sys.path_hooks),
            Items(gc.callbacks),
        )
        self._logging = _logging()
        self._disabled_level = logging.root.manager.disable

    @contextmanager
    def lasting(self) -> Iterator[None]:
        """Keep what the `with` block changes."""
        variables = dict(os.environ)
        loggers = _logging()
        added = [items.added() for items in self._lists]
        try:
            yield
        finally:
            for name, _ in variables.items() ^ os.environ.items():
                self._variables[name] = os.environ.get(name)
            self._logging |= {it: new for it, new in _logging().items() if loggers.get(it) != new}
            for items, earlier in zip(self._lists, added, strict=True):
                items.accept(but=earlier)

    def undo(self) -> None:
        """Put the settings back."""
        set_variables(dict.fromkeys(os.environ) | self._variables)
        os.chdir(self._folder)
        sys.stdout, sys.stderr = self._streams
        sys.excepthook = self._excepthook
        (gc.enable if self._collects else gc.disable)()
        gc.set_threshold(*self._thresholds)
        multiprocessing.set_start_method(self._start_method, force=True)
        signal.alarm(0)
        for number, handler in self._signals.items():
            if handler is not None and signal.getsignal(number) is not handler:
                signal.signal(number, handler)
        warnings.resetwarnings()
        vars(warnings)["filters"] += self._filters
        for items in self._lists:
            items.undo()
        self._undo_logging()

    def _undo_logging(self) -> None:
        kept = {handler for _, handlers, _ in self._logging.values() for handler in handlers}
        for logger in _logging():
            for handler in {*logger.handlers} - kept:
                with suppress(OSError):
                    handler.close()
            saved = self._logging.get(logger, (logging.NOTSET, [], []))
            logger.level, logger.handlers[:], logger.filters[:] = saved
        # This also makes the loggers look at their levels again.
        logging.disable(self._disabled_level)


def _logging() -> dict[logging.Logger, tuple[int, list[logging.Handler], list[Any]]]:
    known = logging.root, *logging.root.manager.loggerDict.values()
    loggers = (it for it in known if isinstance(it, logging.Logger))
    return {it: (it.level, [*it.handlers], [*it.filters]) for it in loggers}
