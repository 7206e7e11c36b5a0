"""The allocation of a job under torchrun or Kubeflow Trainer.

Kubeflow Trainer passes torchrun's options as PET_* environment variables.

When training ends, torchrun waits five minutes for a node that was lost. If everstep rejects or
halts the job, torchrun exits with 1 after its --max-restarts attempts.
"""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import dropwhile
from pathlib import Path

import msgspec
import psutil

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.node_options import NodeOptions, options_in
from everstep.elastic.allocation.torchrun_parser import parse_usual

OF_A_RANK = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE")
REFUSED = {
    "virtual-local-rank": "Remove it. Each worker picks its own GPU from CUDA_VISIBLE_DEVICES.",
    "numa-binding": "Give it to `everstep megatron` instead, which binds each rank.",
}
"""The torchrun options that would apply the first worker's settings to all workers of a node, with
the remedy for each."""
TORCHRUN = re.compile(r"(.*/)?(torchrun|torch[./]distributed[./](run|launch)(\.py)?)")
"""The pattern of the command-line word that starts torchrun."""


class CommandLine(msgspec.Struct, frozen=True):
    """A command line as parsed by torchrun's parser."""

    options: dict[str, str] = {}
    """The torchrun options that were given, by their names in torchrun's parser."""
    own: list[str] = []
    """The arguments that are everstep's options."""
    of_nvrx: list[str] = []
    """The options that only NVRx's ft_launcher has, as they were spelled and without values."""
    unknown: list[str] = []
    """The arguments that neither torchrun nor everstep recognizes."""
    script: list[str] = []
    """The script and its arguments."""
    error: str = ""


def parse_command_line(words: Sequence[str], own: Mapping[str, bool]) -> CommandLine:
    """Parse `words` as torchrun does. Only unusual ones need torch, which a subprocess imports.

    `own` maps everstep's options to whether each takes a value. Raises ValueError.
    """
    if usual := parse_usual(words, own):
        return CommandLine(**usual)
    parser = Path(__file__).with_name("torchrun_parser.py")
    ended = subprocess.run(
        [sys.executable, "-P", parser], input=json.dumps([words, own]).encode(), capture_output=True
    )
    if ended.returncode:
        said = ended.stderr.decode(errors="replace")[-2000:]
        raise ValueError(f"torchrun's parser exited with code {ended.returncode}:\n{said}")
    # Unlike msgspec, json keeps the bytes of words that are not UTF-8.
    line = CommandLine(**json.loads(ended.stdout.splitlines()[-1]))
    if line.error:
        raise ValueError(f"Cannot parse torchrun's options: {line.error}")
    return line


def torchrun_allocation(gpus: int | None) -> Allocation | None:
    """Describe the nodes that torchrun or Kubeflow Trainer has given to this job.

    Returns None in all processes but the first one on each node. `gpus` is the number of GPUs on
    the node. Raises ValueError if the environment describes no such allocation.
    """
    environment = dict(os.environ)
    # Workers inherit the environment, and these variables would be wrong for them.
    for name in (*OF_A_RANK, "TORCHELASTIC_RUN_ID"):
        os.environ.pop(name, None)
    if "TORCHELASTIC_RUN_ID" not in environment:
        return of_variables(environment, gpus)
    if environment["LOCAL_RANK"] != "0":
        return None
    words = torchrun_words(_commands_above())
    # The extra word is a placeholder script, in case another launcher's command has none.
    given = parse_command_line([*words, "script"], {}).options if words else {}
    return of_torchrun(environment, given)


def _commands_above() -> list[list[str]]:
    commands = []
    for process in psutil.Process().parents():
        with suppress(psutil.Error):
            commands.append(process.cmdline())
    return commands


def torchrun_words(commands: Sequence[Sequence[str]]) -> Sequence[str]:
    """Return torchrun's arguments, given the command lines of this process's ancestors.

    A shell may sit between torchrun and this process. Other launchers, such as ft_launcher, take
    the same options.
    """
    for command in commands:
        for index, word in enumerate(command):
            if TORCHRUN.fullmatch(word):
                return command[index + 1 :]
    return [*dropwhile(lambda word: not word.startswith("--n"), commands[0])] if commands else []


def of_torchrun(environment: Mapping[str, str], given: Mapping[str, str]) -> Allocation:
    """Return the allocation of a process that torchrun started.

    Some options are not in the environment, and are read from the options `given` to torchrun.
    """
    options = {**options_in(environment), **given}
    nodes = int(environment["GROUP_WORLD_SIZE"])
    devices = int(environment["LOCAL_WORLD_SIZE"])
    return Allocation(
        name=f"torchrun {environment['TORCHELASTIC_RUN_ID']} at {environment['MASTER_ADDR']}",
        nodes=nodes,
        node=int(environment["GROUP_RANK"]),
        node_name=socket.gethostname(),
        devices=devices if "nproc_per_node" in options or devices > 1 else None,
        peer=environment["MASTER_ADDR"],
        host=options.get("local_addr") or None,
        problem="\n".join(
            f"torchrun --{name}: This option is not supported, because one process starts all "
            f"workers of a node. {remedy}"
            for name, remedy in REFUSED.items()
            if name.replace("-", "_") in options
        ),
    )


def of_variables(environment: Mapping[str, str], gpus: int | None) -> Allocation:
    """Return the allocation of a pod from its PET_* variables. Raises ValueError."""
    options = NodeOptions(options_in(environment), environment)
    with suppress(ValueError):
        place = options.own_place(gpus)
        if options.nnodes and not place.is_numbered:
            return place
        if options.nnodes and options.given.keys() >= {"master_addr", "node_rank"}:
            return replace(place, name=f"the pods of {place.peer}")
    raise ValueError(
        "--torchrun: A PET_* variable is missing or invalid. Start this command with torchrun, or "
        "set PET_MASTER_ADDR and the integers PET_NNODES and PET_NODE_RANK."
    )
