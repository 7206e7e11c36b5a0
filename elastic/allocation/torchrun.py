"""What torchrun says of an allocation, and Kubeflow Trainer, which sets torchrun's options as
variables PET_*."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path

import msgspec
import psutil

from everstep.elastic.allocation.allocation import Allocation

OF_A_RANK = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE")
REFUSED = {
    "virtual-local-rank": "each worker takes its own GPU of CUDA_VISIBLE_DEVICES",
    "numa-binding": "put numactl before torchrun",
}
"""Options that would give all workers of a node what is meant for the first."""
TORCHRUN = re.compile(r"(.*/)?(torchrun|torch[./]distributed[./](run|launch)(\.py)?)")
"""The word of a command line that starts torchrun."""


class CommandLine(msgspec.Struct, frozen=True):
    """What torchrun's parser makes of a command line.

    `options` are those that are given, by their names in that parser. `own` are the words of
    everstep's options, `unknown` those that nobody knows, and `script` the script with its
    arguments.
    """

    options: dict[str, str] = {}
    own: list[str] = []
    unknown: list[str] = []
    script: list[str] = []
    error: str = ""


def parse_command_line(words: Sequence[str], own: Mapping[str, bool]) -> CommandLine:
    """Parse `words` as torchrun does, in a process that may import torch. `own` are everstep's
    options, and whether each takes a value. Raises ValueError."""
    parser = Path(__file__).with_name("torchrun_parser.py")
    ended = subprocess.run(
        [sys.executable, "-P", parser], input=json.dumps([words, own]).encode(), capture_output=True
    )
    if ended.returncode:
        said = ended.stderr.decode(errors="replace")[-2000:]
        raise ValueError(f"torchrun's parser ended with code {ended.returncode}:\n{said}")
    # Unlike msgspec, json keeps the bytes of words that are not UTF-8.
    line = CommandLine(**json.loads(ended.stdout.splitlines()[-1]))
    if line.error:
        raise ValueError(f"torchrun's options: {line.error}")
    return line


def torchrun_allocation(gpus: int | None) -> Allocation | None:
    """That of this process, on a node with so many `gpus`; None for all of its node but the first.

    Raises ValueError if there is none.
    """
    environment = dict(os.environ)
    # Workers inherit the environment, and these are wrong for them.
    for name in (*OF_A_RANK, "TORCHELASTIC_RUN_ID"):
        os.environ.pop(name, None)
    if "TORCHELASTIC_RUN_ID" not in environment:
        return of_variables(environment, gpus)
    if environment["LOCAL_RANK"] != "0":
        return None
    words = torchrun_words(_commands_above())
    # The last word stands for the script, should another launcher have none.
    given = parse_command_line([*words, "script"], {}).options if words else {}
    return of_torchrun(environment, given)


def _commands_above() -> list[list[str]]:
    commands = []
    for process in psutil.Process().parents():
        with suppress(psutil.Error):
            commands.append(process.cmdline())
    return commands


def torchrun_words(commands: Sequence[Sequence[str]]) -> Sequence[str]:
    """torchrun's arguments, from the `commands` of this process's parent and of those above it.

    A shell may stand between the two. Other launchers, such as ft_launcher, take the same options.
    """
    for command in commands:
        for index, word in enumerate(command):
            if TORCHRUN.fullmatch(word):
                return command[index + 1 :]
    return [*dropwhile(lambda word: not word.startswith("--n"), commands[0])] if commands else []


def of_torchrun(environment: Mapping[str, str], given: Mapping[str, str]) -> Allocation:
    """That of a process which torchrun has started. Some options are not in its environment, but
    only among those `given` to torchrun."""
    names = ("nnodes", "nproc_per_node", "local_addr", *(n.replace("-", "_") for n in REFUSED))
    options = {name: given.get(name, environment.get(f"PET_{name.upper()}", "")) for name in names}
    nodes, devices = int(environment["GROUP_WORLD_SIZE"]), int(environment["LOCAL_WORLD_SIZE"])
    return Allocation(
        name=f"torchrun {environment['TORCHELASTIC_RUN_ID']} at {environment['MASTER_ADDR']}",
        nodes=nodes,
        node=int(environment["GROUP_RANK"]),
        node_name=socket.gethostname(),
        devices=devices if options["nproc_per_node"] or devices > 1 else None,
        peer=environment["MASTER_ADDR"],
        host=options["local_addr"] or None,
        is_elastic=":" in options["nnodes"],
        problem="\n".join(
            f"torchrun --{name}: one process starts all workers of a node; leave it out, and {way}"
            for name, way in REFUSED.items()
            if options[name.replace("-", "_")] not in ("", "0")
        ),
    )


def of_variables(environment: Mapping[str, str], gpus: int | None) -> Allocation:
    """That of a pod. Raises ValueError."""
    try:
        devices = environment.get("PET_NPROC_PER_NODE", "")
        return Allocation(
            name=f"the pods of {environment['PET_MASTER_ADDR']}",
            nodes=int(environment["PET_NNODES"].rpartition(":")[2]),
            node=int(environment["PET_NODE_RANK"]),
            node_name=socket.gethostname(),
            devices=int(devices) if devices.isdecimal() else gpus or None,
            peer=environment["PET_MASTER_ADDR"],
            is_elastic=":" in environment["PET_NNODES"],
        )
    except (KeyError, ValueError) as error:
        raise ValueError(
            "--torchrun: start this with torchrun, or set PET_MASTER_ADDR and the numbers "
            f"PET_NNODES and PET_NODE_RANK ({error})"
        ) from None
