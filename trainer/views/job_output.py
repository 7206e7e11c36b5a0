"""The output of launchers, controllers and agents: the job's progress and the ranks' logs."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from everstep.elastic.config.cluster import ParallelConfig
from everstep.elastic.launch.announcements import announced
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import FinishEntry, TookOverEntry
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.protocol.journal.recovery import ResumedEntry
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.output import prefixed
from everstep.elastic.run_files.script_output import WorkerLogs, passed_on, write_lines
from everstep.health.formatting import step_name

PATIENCE_SECONDS = 10.0
"""The time for which a node waits for a blocked terminal or log after its job has ended."""


@contextmanager
def shown_job(run: RunSpec, parallel: ParallelConfig, nodes: Collection[int]) -> Iterator[Listener]:
    """Show the job's progress, and yield the listener that must be given the journal entries.

    The output of the ranks on `nodes` is shown too. On a terminal it appears above the live panel.
    """
    from rich.segment import Segment, Segments

    from everstep.trainer.views.console import console
    from everstep.trainer.views.live import view

    output = console()
    title = run.notify.name if run.notify else run.job

    def write(text: str) -> None:
        lines = text.removesuffix("\n")
        if output.is_terminal:
            output.out(lines, highlight=False)
        else:
            # A log file keeps the ranks' tabs and carriage returns, which rich would replace.
            output.print(Segments([Segment(f"{lines}\n")]), crop=False)

    with (
        view(output, title, parallel, run.shape.steps, _sees_steps(run)) as listener,
        passed_on(WorkerLogs(run.logs, nodes), write, PATIENCE_SECONDS),
    ):
        yield listener


@contextmanager
def shown_leader(
    run: RunSpec, name: str, pods: AgentPods | None, notify: Callable[[str], None]
) -> Iterator[Listener]:
    """Yield the listener that shows the journal while the controller `name` leads."""
    from everstep.trainer.views.event_text import Narrator

    narrator = Narrator(sees_steps=_sees_steps(run))

    def line(entry: JournalEntry) -> str | None:
        # Unlike a launcher's output, this has neither the steps nor a last line.
        own = None
        match entry:
            case ResumedEntry():
                own = f"The job is training, from {step_name(entry.step)} on."
            case TookOverEntry():
                own = f"{name} is now the leading controller."
            case FinishEntry():
                own = f"The job has ended ({entry.outcome}): {entry.reason}"
        return "\n".join(filter(None, (own, narrator.tell(entry)))) or None

    with announced(line, notify, name, pods) as listener:
        yield listener


def _sees_steps(run: RunSpec) -> bool:
    return not run.shape.megatron.only_restarts


def notifier(listener: Listener) -> Callable[[str], None]:
    """Return the function that tells the user something while `shown_job` shows the job."""
    # The ranks' lines may fill a terminal, and the agent must not wait for that.
    return lambda sentence: listener(LauncherNotice(says=sentence))


@contextmanager
def shown_node(
    logs: Path, node: int, output: int, notify: Callable[[str], None]
) -> Iterator[Callable[[str], None]]:
    """Forward the output of the ranks on `node` to the file descriptor `output`.

    Yields a function to use instead of `notify` within the block. The ranks' lines may fill a
    terminal, which has no spool, and the agent must not block on it.
    """
    write = partial(write_lines, output)
    with passed_on(WorkerLogs(logs, (node,)), write, PATIENCE_SECONDS) as add:
        yield (lambda sentence: add(prefixed(sentence))) if os.isatty(output) else notify
