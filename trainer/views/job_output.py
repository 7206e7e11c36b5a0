"""What each kind of process shows of a job: its view, and under Megatron's loop the ranks' log."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.script_output import WorkerLogs, passed_on, write_lines
from everstep.trainer.config.run import RunConfig

PATIENCE_SECONDS = 10.0
"""A node whose job is over waits so long for an output that takes nothing."""


@contextmanager
def shown_job(
    config: RunConfig, title: str, logs: Path, nodes: Collection[int]
) -> Iterator[Listener]:
    """A listener that shows the journal's entries. What the ranks of `nodes` print is shown too, on
    a terminal above the live view."""
    from everstep.trainer.views.console import console
    from everstep.trainer.views.live import view

    output, loop = console(), config.script.loop

    def write(text: str) -> None:
        output.out(text.removesuffix("\n"), highlight=False)

    with (
        view(output, title, config.parallel, config.train.steps, loop) as listener,
        ExitStack() as held,
    ):
        if config.on_megatron_loop:
            held.enter_context(passed_on(WorkerLogs(logs, nodes), write))
        yield listener


@contextmanager
def shown_node(
    config: RunConfig, logs: Path, node: int, output: int, notify: Callable[[str], None]
) -> Iterator[Callable[[str], None]]:
    """Pass what the ranks of `node` print on to the descriptor `output`.

    Yields what stands for `notify` meanwhile. The ranks' lines may fill the output's pipe, and the
    agent must not wait for that.
    """
    if not config.on_megatron_loop:
        yield notify
        return
    write = partial(write_lines, output)
    with passed_on(WorkerLogs(logs, (node,)), write, PATIENCE_SECONDS) as say:
        yield say
