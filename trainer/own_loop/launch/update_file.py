"""Turns the edited job file of ``everstep update --file`` into overrides for a running job."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from everstep.elastic.config.differences import differing
from everstep.elastic.run_files.earlier_run import EarlierRun
from everstep.trainer.config.file import load_settings, read_settings
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import value_of
from everstep.trainer.own_loop.config.restaging import BY_UPDATE, REMEDY
from everstep.trainer.own_loop.launch.resume import OwnStart, padded_as_before

OF_THE_LAUNCH: Final = ("job", "cluster", "parallel", "store")
"""The sections that a Slurm or torchrun allocation or a Helm chart sets. The edited job file may
differ from the running job in these sections."""
OF_THE_TRAINING: Final = ("model", "train", "data")
"""The sections in which a setting that the edited job file omits takes its default, as it does when
a job starts."""


def overrides_of(file: Path, overrides: Sequence[str], running: RunConfig) -> tuple[str, ...]:
    """Return a job file's settings that `everstep update` can change, in the syntax of --set.

    Raises ValueError if the file is invalid, or differs from the running job in any other setting.
    """
    before = running.model_dump(mode="json")
    # A run keeps its revision from its first start.
    kept = {"train": {"revision": running.train.revision}}
    tree = before | {name: kept.get(name, {}) for name in OF_THE_TRAINING}
    for name, section in read_settings(file).items():
        if name not in OF_THE_LAUNCH:
            is_section = isinstance(section, dict) and isinstance(tree.get(name), dict)
            tree[name] = tree[name] | section if is_section else section
    wanted = load_settings(tree, str(file), overrides)
    if running.model.make_vocab_size_divisible_by is None:
        begun = EarlierRun(settings={"model.vocab_size": running.vocabulary})
        wanted = padded_as_before(wanted, OwnStart(begun))
    fixed = [
        f"  {name}: {old} in the job, {new} in the file"
        for name, (old, new) in differing(before, wanted.model_dump(mode="json"))
        if name not in (*BY_UPDATE, "checkpoint.new_stage")
    ]
    if fixed:
        raise ValueError(
            f"{file} differs in settings that cannot change in a running job. Give the same --set "
            f"options as at the job's start, or {REMEDY}. These settings differ:\n"
            + "\n".join(fixed)
        )
    return tuple(
        f"{name}={json.dumps(value_of(wanted, name), ensure_ascii=False)}" for name in BY_UPDATE
    )
