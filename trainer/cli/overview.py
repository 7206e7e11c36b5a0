"""The list of commands in `everstep --help`, whose groups the commands reference shares."""

from __future__ import annotations

from typing import Any, Final

from typer.core import TyperCommand, TyperGroup

from everstep.elastic.config.manual import WHERE
from everstep.trainer.cli.value_labels import label_values

GROUPS: Final = {
    "Start training": {
        "megatron": "Run your Megatron script, unchanged, in place of torchrun.",
        "verify": "Check that your script recovers correctly, on your GPUs.",
        "demo": "Watch a small job survive failures. It needs no GPU.",
        "emulate": "Try your own script without GPUs, on emulated ones.",
        "gpu-check": "Test everstep on these GPUs, and write a file of results.",
        "run": "Run a job file (YAML) on this machine.",
        "resume": "Launch a stopped run again, with its recorded command.",
        "config": "List the settings for `--set` and job files.",
    },
    "Monitor a job": {
        "status": "Show a job's state, or what many runs have lost, and where.",
        "logs": "Print Megatron's log across recoveries, or the last error.",
        "report": "Write an HTML report of loss, goodput and failures.",
        "compare": "Compare the losses of two runs, logs or TensorBoard folders.",
        "profile": "Record a torch profiler trace of the next iterations.",
    },
    "Change a running job": {
        "update": "Change the learning rate, data or code while it trains.",
        "scale": "Change the number of data-parallel replicas.",
        "rollback": "Return to an earlier iteration, and skip bad batches.",
        "drain": "Move a node's work to the other nodes.",
        "stop": "Stop a job, with a checkpoint if you add --save.",
    },
    "Run on a cluster": {
        "slurm": "Print a Slurm batch script that survives lost nodes.",
        "agent": "Run one node of a multi-node job.",
        "controller": "Run a controller, which coordinates a job's recoveries.",
        "upgrade": "Apply new values to a job. The Helm chart runs it.",
        "health": "Test this host's GPUs, and list bad nodes.",
    },
    "Prepare for failures": {
        "plan": "Preview how a job would continue after losing GPUs.",
        "simulate": "Estimate goodput and spares over weeks of failures.",
        "inject": "Inject one fault into a running job, or heal it.",
        "chaos": "Inject random faults, and report how the job survived them.",
    },
    "Work with data and checkpoints": {
        "data": "Tokenize text into datasets, and inspect them.",
        "checkpoint": "Save, list, verify and export checkpoints.",
        "sample": "Generate text from a checkpoint, on the CPU.",
    },
}
"""Every command, by what the user is doing, with a summary that fits an 80-column terminal."""


class GroupedCommands(TyperGroup):
    """The `everstep` program, with its commands ordered and summarized as in `GROUPS`."""

    def __init__(self, *, commands: dict[str, TyperCommand | TyperGroup], **kwargs: Any) -> None:
        super().__init__(**kwargs)
        for title, summaries in GROUPS.items():
            for name, summary in summaries.items():
                command = commands[name]
                command.rich_help_panel = title
                command.short_help = summary
                self.add_command(command, name)
        missing = commands.keys() - self.commands.keys()
        assert not missing, f"Add {missing} to GROUPS."
        label_values(self)
        _end_help_with_manual(self)


def _end_help_with_manual(command: Any) -> None:
    """Say in the help of a command and of its subcommands where the pages that they name are."""
    command.epilog = WHERE
    for subcommand in getattr(command, "commands", {}).values():
        _end_help_with_manual(subcommand)
