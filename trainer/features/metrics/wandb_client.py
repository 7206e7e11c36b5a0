"""Opens the job's W&B run in such a way that no error of W&B reaches the script.

A run that W&B refuses, such as a deleted one, gets a successor. If W&B cannot be reached, the
script gets an offline run, and keeps it for the rest of the plan, as it may hold on to that object.
A `Relay` then waits for W&B beside the training, and passes the numbers on to the job's run.
"""

from __future__ import annotations

import re
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil

from everstep.elastic.run_files.output import say
from everstep.trainer.features.metrics.logged_steps import Rows
from everstep.trainer.features.metrics.wandb_runs import Request, WandbRun, new_id
from everstep.trainer.hooks.wrapping import Call

RESUME_SECONDS = 10.0
"""The time that W&B gets to open the run of a job that has trained before, while all GPUs wait."""
RETRY_SECONDS = 30.0
"""The time that it gets for each later attempt."""
PAUSE_SECONDS = 15.0
"""The first pause between attempts. Each leaves a folder behind, so the pauses double."""
LONGEST_PAUSE_SECONDS: Final = 600.0
SEND_SECONDS: Final = 1.0
MAX_WAITING_CALLS: Final = 200_000
"""The calls of `log` that wait for W&B, about 100 MB. Older ones are only in the offline run."""
_BRANCHES: Final = ("fork_from", "resume_from")
_SETTING_OF: Final = {"id": "run_id", "group": "run_group", "name": "run_name", "dir": "root_dir"}
_IS_DELETED: Final = re.compile(r"(was|and) deleted")
_IN_USE: Final = re.compile(r"run ID (.+) is in use")


class Client:
    """Makes a script's `call` of `wandb.init`, as often as it takes."""

    def __init__(self, wandb: Any, call: Call) -> None:
        self._wandb = wandb
        self._call = call
        self._given = dict(call.arguments)
        settings = self._given.get("settings") or {}
        if not isinstance(settings, dict):
            settings = {name: getattr(settings, name) for name in settings.model_fields_set}
        self._settings: dict[str, Any] = settings
        # These come from the variables and W&B's own files.
        self._defaults: Any = None
        with suppress(Exception):  # Each call will meet the same error.
            self._defaults = wandb.setup().settings
        self._branch = {name: it for name in _BRANCHES if (it := self.value(name))}

    def value(self, argument: str) -> Any:
        """Return what the script or its environment says about an argument of `wandb.init`."""
        name = _SETTING_OF.get(argument, argument)
        given = self._given.get(argument) or self._settings.get(name)
        return given or getattr(self._defaults, name, None)

    def request(self) -> Request:
        """Return the run that the script asks for."""
        run_id = self.value("id") or ""
        name = self.value("name") or ""
        flags = self._given.get("config")
        is_megatrons = (
            isinstance(flags, dict)
            and not flags.get("wandb_run_id", True)
            and re.sub(r"\W", "-", name) == re.sub(r"\W", "-", run_id)
            and not getattr(self._defaults, "run_id", None)
        )
        branch = "".join(f" {kind}={moment}" for kind, moment in self._branch.items())
        return Request(run_id, bool(run_id) and not is_megatrons, branch, name)

    def open(
        self, run: WandbRun, iteration: int, seconds: float | None, **settings: Any
    ) -> tuple[Any, WandbRun]:
        """Return W&B's object for `run` or its successor, and which it is. Raises W&B's errors."""
        limit = min(seconds or float("inf"), float(self.value("init_timeout") or 90))
        settings["init_timeout"] = limit
        began = time.monotonic()
        try:
            opened = self._init(run, settings)
        except Exception as error:
            # The client retries an outage until its time is up, but also the ID of a deleted run.
            if time.monotonic() - began >= limit and not self._is_deleted(run, error):
                raise
            refused, run = run, run.successor(new_id(), iteration)
            opened = self._init(run, settings)
            say(
                f"WARNING: W&B refuses the run {refused.id or refused.asked.strip()}, so the job "
                f"logs to the new run {run.id}: {first_line(error)}",
                err=True,
            )
        return opened, run._replace(id=opened.id, is_new=False)

    def open_stand_in(self, run: WandbRun) -> Any:
        """Return an offline run, or one that drops all values if W&B cannot even write files."""
        # With the job's ID, `wandb sync` would overwrite the history that W&B has.
        try:
            return self._init(run.successor(new_id(), 0), {}, mode="offline", resume=None)
        except Exception:
            return self._init(run.successor(new_id(), 0), {}, mode="disabled", resume=None)

    def go_beside(self, stand_in: Any) -> None:
        """Open later runs without replacing `wandb.run`, and with the configuration that it has."""
        self._given |= {"reinit": "create_new", "config": dict(stand_in.config)}

    def _init(self, run: WandbRun, settings: dict[str, Any], **more: Any) -> Any:
        # A fork or rewind happens once. W&B takes neither together with `resume` or another ID.
        for name in self._branch if self._defaults else ():
            setattr(self._wandb.setup().settings, name, None)
        arguments = _without_branch(self._given)
        arguments["settings"] = _without_branch(self._settings | settings)
        if run.is_new and self._branch:
            arguments |= self._branch
        else:
            arguments["id"] = run.id
            arguments["resume"] = (run.is_new and self.value("resume")) or "allow"
            arguments["group"] = self.value("group") or run.group or None
        self._call.arguments = arguments | more
        try:
            return self._call()
        except Exception as error:
            # W&B's own process keeps a failed attempt, and with it the ID.
            if in_use := _IN_USE.search(str(error)):
                self._wandb.setup().ensure_service().inform_finish(in_use[1])
                return self._call()
            # An older one even goes on retrying it, which would hold up the script's exit.
            is_retrying = isinstance(error.__context__, TimeoutError)
            if is_retrying and self._wandb.run is None and kill_uploader():
                with suppress(Exception, SystemExit):
                    self._wandb.teardown()
            raise

    def _is_deleted(self, run: WandbRun, error: Exception) -> bool:
        texts = [str(error)]
        # An older client reports only the timeout, and leaves the service's answer in its log.
        with suppress(OSError):
            root = Path(self.value("dir") or ".")
            for log in sorted(root.glob(f"*wandb/run-*-{run.id}/logs/debug-internal.log"))[-1:]:
                texts.append(log.read_text(errors="replace"))
        return any(map(_IS_DELETED.search, texts))


class Relay:
    """Passes what the script logs to an offline run on to the job's run, once W&B answers.

    `connect` returns that run and the rows of earlier processes that it lacks, or raises.
    """

    def __init__(self, connect: Callable[[], tuple[Any, Rows]]) -> None:
        self._connect = connect
        self._calls: deque[tuple[int | None, dict[str, Any], bool | None]] = deque(
            maxlen=MAX_WAITING_CALLS
        )
        self.summary: dict[str, str] = {}
        """The lines for the run's summary."""
        self._is_over = threading.Event()
        self._thread = threading.Thread(None, self._relay, "wandb", daemon=True)

    def start(self) -> None:
        """Begin to wait for W&B, unless that has been done."""
        if self._thread.ident is None:
            self._thread.start()

    def add(self, step: int | None, numbers: dict[str, Any], commit: bool | None) -> None:
        """Note a call of `log`."""
        self._calls.append((step, numbers, commit))

    def end(self, seconds: float) -> None:
        """Send the rest and finish the run if W&B has answered, waiting for at most `seconds`."""
        self._is_over.set()
        if self._thread.is_alive():
            self._thread.join(seconds)

    def _relay(self) -> None:
        pause = PAUSE_SECONDS
        while not self._is_over.wait(pause):
            try:
                run, rows = self._connect()
            except Exception:
                pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
                continue
            try:
                self._send(run, rows)
            except Exception as error:
                say(f"WARNING: W&B has failed again: {first_line(error)}", err=True)
            return

    def _send(self, run: Any, rows: Rows) -> None:
        say(f"W&B answers again, and its run {run.id} gets the curves that it has missed.")
        first_missing = run.step
        for at, row in rows:
            run.log(row, step=at)
        summary: dict[str, str] = {}
        is_last = False
        while not is_last:
            is_last = self._is_over.wait(SEND_SECONDS)
            while self._calls:
                step, numbers, commit = self._calls.popleft()
                if step is None or step >= first_missing:
                    run.log(numbers, step=step, commit=commit)
            if summary != self.summary:
                run.summary.update(summary := dict(self.summary))
        run.finish()


def kill_uploader() -> bool:
    """Kill the process that W&B has started for this one, and return whether there was one."""
    for child in psutil.Process().children():
        with suppress(psutil.Error):
            if child.name() == "wandb-core":
                child.kill()
                return True
    return False


def first_line(error: Exception) -> str:
    """Return an error of W&B without the advice that follows it."""
    return str(error).partition("\n")[0] or type(error).__name__


def _without_branch(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name not in _BRANCHES}
