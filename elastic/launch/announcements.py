"""Shows the journal of a job without a launcher: in the leader's output, and as Kubernetes Events.

Each destination has its own thread and a bounded queue, so neither a full pipe nor a slow API
server delays the leader. Whatever is dropped is still in the journal.
"""

from __future__ import annotations

import queue
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from importlib.util import find_spec

from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.launch.stored_job import Notify
from everstep.elastic.linux.threads import start_thread
from everstep.elastic.protocol.journal import checkpoints, failures, job, recovery, requests
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.training import ScriptErrorEntry
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.health.node_signals import Unreachable
from everstep.health.pod_signals import Owner

Describe = Callable[[JournalEntry], str | None]
Send = Callable[[JournalEntry, str], None]

WAITING_LINES = 10_000
WAITING_EVENTS = 200
FLUSH_SECONDS = 3.0
"""The time for which an exiting controller waits for each destination."""
WARNINGS: dict[type[JournalEntry], str] = {
    failures.FailureEntry: "Failure",
    failures.HangEntry: "Hang",
    job.CommandSilentEntry: "Hang",
    failures.StorageHangsEntry: "StorageHangs",
    failures.QuarantinedEntry: "Quarantined",
    failures.BurnInIgnoredEntry: "BurnInIgnored",
    failures.RetryEntry: "KeepsFailing",
    failures.PodTroubleEntry: "PodNotRunning",
    ScriptErrorEntry: "ScriptError",
    job.NotifyFailedEntry: "NotifyFailed",
    job.LateStartEntry: "MissingGPUs",
    recovery.WaitingForDevicesEntry: "WaitingForGPUs",
    recovery.TakenBackEntry: "RolledBack",
    checkpoints.CheckpointAlarmEntry: "SaveFailed",
    requests.UpdateRefusedEntry: "UpdateRefused",
    requests.UpdateRevertedEntry: "UpdateReverted",
}
REASONS = WARNINGS | {
    failures.PairTestEntry: "NetworkTested",
    recovery.PlanEntry: "Planned",
    recovery.ResumedEntry: "Training",
    requests.DrainedEntry: "Drained",
    requests.ScaledEntry: "Scaled",
    requests.UpdateAppliedEntry: "Updated",
    job.FinishEntry: "Ended",
}
"""The journal entries that become Events, with each Event's reason."""


@contextmanager
def announced(
    describe: Describe, notify: Notify, controller: str, pods: AgentPods | None
) -> Iterator[Listener]:
    """Yield a listener for the journal that never blocks. Events need the agents' `pods`."""
    with ExitStack() as held:
        log = held.enter_context(_in_background(lambda _, text: notify(text), WAITING_LINES))
        record: Send | None = None
        if pods is not None and find_spec("kubernetes") is not None:
            events = _Events(pods, controller, notify)
            record = held.enter_context(_in_background(events.send, WAITING_EVENTS))

        def listen(entry: JournalEntry | StepLine) -> None:
            if isinstance(entry, JournalEntry) and (text := describe(entry)):
                log(entry, text)
                if record is not None and type(entry) in REASONS:
                    record(entry, text)

        yield listen


def event_time(at: float) -> str:
    """Return a Unix time in the format of an Event."""
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


class _Events:
    """Creates Events on the StatefulSet or Job of the agents, which outlives their pods."""

    def __init__(self, pods: AgentPods, controller: str, notify: Notify) -> None:
        self._pods = pods
        self._controller = controller
        self._notify = notify
        self._workload: Owner | None = None
        self._problem = ""

    def send(self, entry: JournalEntry, text: str) -> None:
        from everstep.health.probes.kubernetes import create_event, list_pods

        namespace = self._pods.namespace
        is_warning = type(entry) in WARNINGS
        if isinstance(entry, job.FinishEntry):
            is_warning = entry.outcome not in ("completed", "saved", "interrupted")
        try:
            if self._workload is None:
                pods = list_pods(namespace, self._pods.selector)
                # A pod that is being deleted may belong to an earlier install.
                pods.sort(key=lambda pod: pod.metadata.deletion_timestamp is not None)
                owners = (it for pod in pods if not pod.fallback_gpus for it in pod.metadata.owners)
                self._workload = next(owners, None)
            if self._workload is not None:
                create_event(
                    namespace,
                    self._workload,
                    kind="Warning" if is_warning else "Normal",
                    reason=REASONS[type(entry)],
                    message=text,
                    when=event_time(entry.at),
                    source=self._controller,
                )
            self._problem = ""
        except Unreachable as error:
            # `helm uninstall` deletes the service account before the job has ended.
            if error.problem != self._problem and not isinstance(entry, job.FinishEntry):
                self._notify(f"Cannot create Kubernetes Events: {error}. Training continues.")
            self._problem = error.problem


@contextmanager
def _in_background(send: Send, most: int) -> Iterator[Send]:
    """Call `send` in a thread. Beyond `most` waiting entries, the oldest are dropped."""
    waiting = queue.SimpleQueue[tuple[JournalEntry, str] | None]()

    def work() -> None:
        while (item := waiting.get()) is not None:
            with suppress(OSError):
                send(*item)

    def add(entry: JournalEntry, text: str) -> None:
        # After a burst of failures, the plan and the recovery come last.
        if waiting.qsize() >= most:
            with suppress(queue.Empty):
                waiting.get_nowait()
        waiting.put((entry, text))

    thread = start_thread("announcements", work)
    try:
        yield add
    finally:
        waiting.put(None)
        thread.join(FLUSH_SECONDS)
