"""Keeps a script from writing to its real checkpoints and logs.

Megatron's settings are redirected whenever the script assigns them. If it still tries to write to
one of the real directories, the job ends instead. Its other files are the `Overlay`'s task.
"""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

from everstep.trainer.script.file_changes import changed_paths
from everstep.trainer.tools.verify.orders import PLACEHOLDER, Orders

_MOVED: Final = (
    *("save", "dataloader_save", "ckpt_convert_save", "tensorboard_dir", "wandb_save_dir"),
    *("config_logger_dir", "save_config_filepath", "result_rejected_tracker_filename"),
    "non_persistent_global_ckpt_dir",
)
_SWITCHED_OFF: Final = (
    *("wandb_project", "enable_one_logger", "mlflow_experiment", "comet_project"),
    *("exit_interval", "exit_duration_in_mins"),
    # The only checkpoint is that of the schedule, and must be complete when the rank is killed.
    *("non_persistent_save_interval", "save_retain_interval", "async_save"),
)
_CACHES: Final = ("data_cache_path", "path_to_cache")
_SECTIONS: Final = ("checkpoint", "logger", "train", "dataset")
"""The parts of a config container of Megatron or Bridge that have such settings."""
_WATCHED: Final = {*_MOVED, *_SWITCHED_OFF, *_CACHES, *_SECTIONS, "load", "save_interval"}
_TRACKERS: Final = ("latest_checkpointed_iteration.txt", "latest_train_state.pt")
_NEVER: Final = 10**9
_REMEDY: Final = (
    f"Pass that directory in the script's arguments, and write {PLACEHOLDER} in place of its path. "
    "Each job then gets an empty directory there."
)


class Outputs:
    """The redirection of one process's outputs."""

    def __init__(self, orders: Orders) -> None:
        self._orders = orders
        self._protected = {_real(folder) for folder in orders.protected}
        self._originals: dict[str, Any] = {}
        self._watchers: set[object] = set()
        self._references: dict[int, Callable[[], Any]] = {}

    @property
    def settings(self) -> list[Any]:
        """Megatron's `args`, config containers and their sections, as far as they still exist."""
        return [it for find in [*self._references.values()] if (it := find()) is not None]

    def begin_run(self) -> None:
        """Forget the settings of the script's previous run, whose directories stay protected."""
        self._references.clear()

    def redirect(self, settings: Any) -> None:
        """Redirect Megatron's `args` or a config container, now and after later assignments."""
        try:
            # A config refers to the optimizer, which a recovery in place must be able to free.
            self._references[id(settings)] = weakref.ref(settings)
        except TypeError:
            self._references[id(settings)] = lambda: settings
        self._watch(type(settings))
        values = vars(settings)
        orders = self._orders
        for name in filter(values.get, _MOVED):
            values[name] = self.moved(values[name])
        for name in filter(values.get, _SWITCHED_OFF):
            values[name] = {bool: False, str: ""}.get(type(values[name]))
        if values.get("save"):
            saved = (orders.first or 0) + orders.schedule.saved
            values["save_interval"] = saved if orders.kills else _NEVER
        if load := values.get("load"):
            # If --load is --save, a restarted script must find what it has saved since.
            saves = self.moved(load)
            has_saved = any(Path(saves, tracker).exists() for tracker in _TRACKERS)
            values["load"] = saves if has_saved else self._originals.get(saves, load)
        for name in filter(values.get, _CACHES):
            if self._is_protected(values[name]):
                values[name] = self.moved(values[name])
        for section in map(values.get, _SECTIONS):
            if hasattr(section, "__dict__"):
                self.redirect(section)

    def moved(self, path: Any) -> str:
        """Protect a real output directory, and return the directory that replaces it."""
        if self._is_ours(real := _real(path)):
            return str(path)
        self._protected = self._protected | {real}
        # The whole path is kept, since the script may append to both --save and --load.
        moved = str(self._orders.scratch / real.relative_to("/"))
        self._originals[moved] = path
        return moved

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """End the job before Python changes a protected file. This is an audit hook."""
        for path in changed_paths(event, arguments):
            if self._is_protected(path) and not (event == "os.mkdir" and _real(path).exists()):
                self._refuse_write(path)

    def check_save(self, path: object) -> None:
        """End the job before torch's native code saves to a protected file."""
        if isinstance(path, str | os.PathLike) and self._is_protected(path):
            self._refuse_write(path)

    def stays_real(self, path: Path) -> bool:
        """Return whether a resolved path gets no copy, as it may change or `audit` guards it."""
        if any(map(path.is_relative_to, self._protected)):
            return True
        return self._is_ours(path) or any(map(path.is_relative_to, self._orders.writable))

    def check_training(self) -> None:
        """End the job if it is about to train, and its checkpoints are not redirected."""
        for settings in self.settings:
            self.redirect(settings)
        if not self._references and not self._orders.has_placeholder:
            self.give_up(
                "The script does not use Megatron's --save, so everstep cannot tell in which "
                f"directory it saves. {_REMEDY}"
            )

    def give_up(self, problem: str) -> NoReturn:
        """End the job, and this process too, without running the script's `finally` blocks."""
        self._orders.end(problem)
        print(problem, file=sys.stderr, flush=True)
        os._exit(1)

    def _refuse_write(self, path: Any) -> NoReturn:
        self.give_up(
            f"The script was stopped before it wrote to {_real(path)}, in a directory that "
            f"everstep cannot redirect. {_REMEDY}"
        )

    def _watch(self, kind: Any) -> None:
        # A recovery in place removes the watchers from Megatron's classes, but not from others.
        if (assign := kind.__setattr__) in self._watchers:
            return

        def assign_and_redirect(settings: object, name: str, value: object) -> None:
            assign(settings, name, value)
            if name in _WATCHED and any(it is settings for it in self.settings):
                self.redirect(settings)

        # A subclass would end up in checkpoints. A built-in class relies on `check_training`.
        with suppress(TypeError):
            kind.__setattr__ = assign_and_redirect
            self._watchers.add(assign_and_redirect)

    def _is_ours(self, path: Path) -> bool:
        return path.is_relative_to(self._orders.folder)

    def _is_protected(self, path: Any) -> bool:
        if isinstance(path, int) or self._is_ours(real := _real(path)):
            return False
        return "__pycache__" not in real.parts and any(map(real.is_relative_to, self._protected))


def _real(path: Any) -> Path:
    return Path(os.path.realpath(os.fsdecode(path)))
