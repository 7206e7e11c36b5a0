"""Applies the training stages of an `everstep update` to a job's settings."""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Final

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.updates import Update
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.train import TrainConfig

SOURCES: Final = "sources"
"""The key under which an `everstep update` on everstep's loop stores its data fingerprints, by
path."""


@lru_cache(4)
def train_after(train: TrainConfig, update: Update | None) -> TrainConfig:
    """Return the `train` settings with an `everstep update` applied.

    On everstep's loop, an update changes no other section.
    """
    if update is None:
        return train
    settings = json.loads(update.settings).items()
    new = {name.removeprefix("train."): value for name, value in settings if name != SOURCES}
    return TrainConfig.model_validate(train.model_dump(mode="json") | new)


def with_update(started: RunConfig, update: Update | None) -> RunConfig:
    """Return the settings `started` with an `everstep update` applied, on everstep's loop."""
    return started.model_copy(update={"train": train_after(started.train, update)})


def sources_of(update: Update | None) -> dict[str, str]:
    """Return the fingerprints of the job's data sets after an `everstep update`, by path."""
    return dict(json.loads(update.settings).get(SOURCES, {})) if update else {}


def train_under(train: TrainConfig, plan: OwnLoopPlan) -> TrainConfig:
    """Return the `train` settings in effect, given the initial ones and the controller's `plan`.

    They differ from the initial ones if `plan` carries a change from `everstep update`.
    """
    return train_after(train, plan.trial or plan.update)
