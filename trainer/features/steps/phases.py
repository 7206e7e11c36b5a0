"""Keeps a new phase of --phase-transition-iterations from reading the old data blend again.

Megatron exits at a transition, and its next start reads whichever blend it is given from the first
sample. A recovery or a requeue repeats the old command, so rank 0 records each phase's blend in
SAVE/everstep, and compares it with the blend that the next phase begins with. If the script does
not use Megatron's data set builder, any change of its flags counts as another blend.
"""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from everstep.elastic.checkpoint.megatron_tracker import replace_tracker
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.checkpoint.retries import IN_RANK_SECONDS, StorageUnreadable, retried
from everstep.elastic.run_files.output import say
from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call


class BlendRepeated(RuntimeError):
    """Raised when a job is started at a phase transition with the previous phase's data."""


class Phases:
    """The hooks that check the blend. The job's `token` tells a recovery from a new launch."""

    def __init__(self, token: str) -> None:
        self._token = token
        self._configs = list[Any]()

    def build(self, call: Call) -> Any:
        self._configs.append(call.arguments["self"].config)
        return call()

    def train(self, call: Call) -> Any:
        loop = library.current()
        args = loop.arguments()
        launch = _digest(self._token)
        if (transitions := getattr(args, "phase_transition_iterations", None)) and args.save:
            # Any flag may select the data of a script that builds its own data sets.
            blend = _digest([*map(_training_data, self._configs)] or sys.argv)
            if (iteration := loop.first_iteration()) in transitions:
                _check(_record_of(args.save, iteration), blend, launch, iteration)
            if dist.get_rank() == 0 and (ends := [end for end in transitions if end > iteration]):
                _write(_record_of(args.save, min(ends)), blend, launch)
        return call()


def _training_data(config: Any) -> object:
    blend = config.blend_per_split[0] if config.blend_per_split else config.blend
    return blend, config.split, config.random_seed, config.sequence_length


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def _record_of(save: str, transition: int) -> Path:
    return path_of(save, "everstep", f"blend-until-{transition:07}")


def _write(record: Path, blend: str, launch: str) -> None:
    try:
        record.parent.mkdir(parents=True, exist_ok=True)
        replace_tracker(record, f"{blend} {launch}\n".encode())
    except OSError as error:
        say(f"WARNING: The job may not notice if the next phase repeats this blend: {error}")


def _read(record: Path) -> list[str]:
    try:
        content = retried(record.read_bytes, f"Reading {record}", IN_RANK_SECONDS)
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        raise StorageUnreadable(str(error)) from error
    return content.decode(errors="replace").split()


def _check(record: Path, blend: str, launch: str, iteration: int) -> None:
    """End the script if the previous phase had the same blend. All ranks must call this."""
    # Only rank 0 is sure to have built the data sets.
    matches = [False, False]
    if dist.get_rank() == 0:
        recorded = _read(record)
        matches = [blend in recorded, launch in recorded]
    dist.broadcast(shared := torch.tensor(matches, dtype=torch.int, device="cuda"), src=0)
    is_same_blend, is_same_launch = shared.tolist()
    if not is_same_blend:
        return
    if is_same_launch:
        # A failure interrupted Megatron's exit.
        raise SystemExit
    raise BlendRepeated(
        f"A new phase begins after iteration {iteration}, and would read the previous phase's data "
        "again from its first sample. Start the job with the next data blend, or remove "
        f"{record} to train on this one."
    )
