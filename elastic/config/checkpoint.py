"""The `checkpoint` section: where and how often checkpoints are saved, and how many are kept.

Saving is on unless both intervals are null. A save is asynchronous: training pauses only for a copy
in memory, and a failure to write that copy never stops training.
"""

from __future__ import annotations

import re
from os.path import realpath
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, field_validator, model_validator
from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.manifest import Tier
from everstep.elastic.config.base import Seconds, Settings, Text
from everstep.elastic.config.paths import located

URL_WITH_PASSWORD = "^[^/]*://[^/@]*:[^/@]*@"
"""The pattern of a URL with a password, which is rejected because files and logs would show it."""


class LocalCheckpointConfig(Settings):
    """Node-local checkpoints, which are saved in addition to those in checkpoint.location.

    They are cheaper and can be saved more often, but loading one needs all the nodes that wrote it.
    Every checkpoint is written to the local disks first, and is copied to checkpoint.location if a
    save is due there.
    """

    directory: Text | None = None
    """Directory for node-local checkpoints, on a fast disk of each node. A relative path is
    relative to the run directory. If null, no node-local checkpoints are saved."""
    every_steps: int | None = Field(default=None, ge=1, le=10**9)
    """Number of steps between node-local checkpoints. If null, saves are not scheduled by step
    count."""
    every_seconds: Seconds | None = 30.0
    """Seconds between node-local checkpoints. If null, saves are not scheduled by time. The default
    is null if checkpoint.local.every_steps is set."""
    keep: int = Field(default=2, ge=1, le=1_000_000)
    """Number of most recent node-local checkpoints to keep."""

    @model_validator(mode="after")
    def _explicit_interval_replaces_default(self) -> Self:
        if self.every_steps is not None:
            self._follow(every_seconds=None)
        return self


class CheckpointConfig(Settings):
    """When and where checkpoints are saved, and how many are kept."""

    location: Text = Field(
        default="checkpoints", json_schema_extra={"not": {"pattern": URL_WITH_PASSWORD}}
    )
    """Directory or fsspec URL under which each checkpoint gets its own directory. A relative path
    is relative to the run directory. All nodes must be able to reach the location.

    A running job locks the location by refreshing a `*.owner` file there, and a second job is
    rejected. After a job is killed, the next one waits 12 seconds to take over. Unfinished saves in
    the location are deleted."""
    initial: Text | None = None
    """Pretrained weights that a new run starts from: `hf:` followed by a hub name, directory or
    file, `megatron:DIRECTORY`, or the directory of an everstep run or checkpoint. All nodes must be
    able to reach them. If null, the weights are initialized from train.seed.

    A run directory stands for its newest checkpoint at the time of reading. If that run is still
    training, name the directory of one checkpoint instead. Only the needed safetensors shards of a
    hub model are downloaded. A Megatron checkpoint does not mark padding rows, so a larger
    vocabulary keeps all of its rows and a smaller one drops the surplus. Multi-token prediction
    layers are initialized from the seed if the source is `hf:` or lacks them."""
    initial_may_differ: tuple[Text, ...] = ()
    """Name patterns, such as `lm_head.*`, of tensors that may be missing, unexpected or of a
    different shape in checkpoint.initial. The model's matching tensors are then initialized from
    the seed and listed at the start. A larger vocabulary or fewer layers need no pattern.

    The entry `tokenizer` allows data from another tokenizer, and `vocab_size` allows a smaller
    vocabulary, which keeps the first rows. For an unrelated tokenizer of another size, `[tokenizer,
    "*embed_tokens*", "lm_head.*"]` initializes all rows again."""
    every_steps: int | None = Field(default=None, ge=1, le=10**9)
    """Save a checkpoint after each multiple of this many steps. If null, saves are not scheduled by
    step count."""
    every_seconds: Seconds | Literal["auto"] | None = "auto"
    """Seconds between checkpoints, on top of those of `--save-interval`. They need `--save`. `auto`
    means every 30 minutes, and null turns them off.

    On the frozen loop, `auto` picks the interval that loses the least time, from the measured cost
    of a save and the measured failure rate. The default is null if checkpoint.every_steps is
    set."""
    keep: int = Field(default=2, ge=1, le=1_000_000)
    """Number of most recent checkpoints to keep."""
    keep_every: int | None = Field(default=None, ge=1, le=10**9)
    """Permanently keep the first checkpoint after each multiple of this many steps."""
    ignore: tuple[Text, ...] = ()
    """Names of checkpoints that the job must not load, as `everstep checkpoint ls` prints them.
    `everstep run --from-step` fills in this list."""
    from_step: int | None = Field(default=None, ge=0, le=10**9)
    """Resume from the checkpoint of this step instead of the newest one. This happens only once:
    after the run has saved newer checkpoints, it resumes from those. `everstep run --from-step`
    sets it."""
    new_stage: bool = False
    """Confirm that a change of data, batch size, sequence length, rotary base or learning rate
    begins a new training stage at the step where the run resumes. The option `--new-stage` of
    `everstep run`, `agent`, `controller` and `slurm` sets it."""
    timeout_seconds: Seconds = 600.0
    """Seconds that writing a checkpoint may take before the save is abandoned. A job that cannot
    resume or end without its storage also keeps retrying for this long."""
    retry_after_failure: bool = True
    """If a failure interrupts a checkpoint save, retry the save immediately instead of at the next
    interval."""
    alarm_after: int = Field(default=3, ge=1, le=1_000_000)
    """Number of consecutive failed saves after which an alarm is written to the journal."""
    grace_seconds: Seconds = 60.0
    """Seconds that a job may take to save a checkpoint after it is asked to stop. A job whose
    snapshot is not on disk by then holds it for checkpoint.timeout_seconds."""
    read: Literal["once", "each"] = "once"
    """How workers load a checkpoint. With `once`, each byte is read by one worker, which sends it
    to the others that need it. With `each`, every worker reads everything that it needs."""

    local: LocalCheckpointConfig = Field(default_factory=LocalCheckpointConfig)
    """Settings of the checkpoints that are saved on each node's own disk."""

    @property
    def is_on(self) -> bool:
        """Whether the job saves checkpoints."""
        return self.every_steps is not None or self.every_seconds is not None

    @property
    def steps_between_saves(self) -> dict[Tier, int]:
        """The save interval in steps of each tier (shared or node-local) that has one."""
        every: dict[Tier, int | None] = {Tier.SHARED: self.every_steps}
        if self.local.directory is not None:
            every[Tier.LOCAL] = self.local.every_steps
        return {tier: steps for tier, steps in every.items() if steps is not None}

    def of_local_tier(self) -> Self:
        """Return a copy with the directory, intervals and retention of node-local checkpoints.

        If the job has no node-local checkpoints, saving is off in the copy.
        """
        local = self.local
        if local.directory is None:
            return self.model_copy(update={"every_steps": None, "every_seconds": None})
        return self.model_copy(
            update={
                "location": local.directory,
                "every_steps": local.every_steps,
                "every_seconds": local.every_seconds,
                "keep": local.keep,
                "keep_every": None,
            }
        )

    def under(self, run_dir: Path) -> Self:
        """Return a copy whose paths are resolved against the run directory.

        The directory for node-local checkpoints gets a subdirectory that is unique to
        checkpoint.location, so that a run never mistakes another run's node-local checkpoints for
        its own.
        """
        location = self.location
        local = self.local
        if "://" not in location:
            location = str(located(location, run_dir).absolute())
        if local.directory is not None:
            # The same run may be reached by another path, such as ../runs/mine, or by a link.
            canonical = location if "://" in location else realpath(location)
            subdirectory = xxh3_64_hexdigest(canonical.encode())
            directory = located(local.directory, run_dir).absolute() / subdirectory
            local = local.model_copy(update={"directory": str(directory)})
        return self.model_copy(update={"location": location, "local": local})

    @field_validator("location")
    @classmethod
    def _location_has_no_password(cls, location: str) -> str:
        if re.search(URL_WITH_PASSWORD, location):
            variable = f"FSSPEC_{location.partition(':')[0].upper()}_PASSWORD"
            raise ValueError(
                "A password in the URL would appear in files and logs. Remove it, and set the "
                f"environment variable {variable}, which fsspec reads."
            )
        return location

    @model_validator(mode="after")
    def _explicit_interval_replaces_auto(self) -> Self:
        if self.every_steps is not None:
            self._follow(every_seconds=None)
        return self

    @model_validator(mode="after")
    def _check_local_tier(self) -> Self:
        local = self.local
        if local.directory is None:
            if local.every_steps is not None:
                raise ValueError(
                    f"checkpoint.local.every_steps: The value {local.every_steps} would be "
                    "ignored. Set checkpoint.local.directory to a directory on the nodes' disks."
                )
            return self
        if "://" in local.directory:
            raise ValueError(
                f"checkpoint.local.directory: {local.directory} is not a path on the nodes' disks. "
                "Give a path, or use the URL as checkpoint.location."
            )
        if local.every_steps is None and local.every_seconds is None:
            raise ValueError(
                "checkpoint.local.directory: Nothing would be saved there. Set "
                "checkpoint.local.every_steps or checkpoint.local.every_seconds, or remove the "
                "directory."
            )
        if not self.is_on:
            raise ValueError(
                "checkpoint.local.directory: A node-local checkpoint is lost with any one node, so "
                "the job needs shared checkpoints too. Set checkpoint.every_steps or "
                "checkpoint.every_seconds."
            )
        return self
