"""The section ``megatron``: what everstep must know of a job that runs Megatron's own loop."""

from __future__ import annotations

from pydantic import Field

from everstep.elastic.config.base import Settings, Text
from everstep.elastic.config.cluster import MOST_DEVICES


class LoadConfig(Settings):
    """The script's flags that decide at which iteration a new run starts."""

    folder: Text | None = None
    """--load, as an absolute path."""
    non_persistent: Text | None = None
    """The folder of global non-persistent checkpoints, if the script uses them."""
    step: int | None = Field(default=None, ge=0, le=10**9)
    """--ckpt-step."""
    finetune: bool = False
    """Whether only weights are loaded, as with --finetune."""
    iteration: int | None = Field(default=None, ge=0, le=10**9)
    """The iteration that follows a load, whatever was loaded: --override-ckpt-iteration, or 1 with
    --moe-use-upcycling."""
    pretrained: Text | None = None
    """--pretrained-checkpoint, as an absolute path."""


class MegatronConfig(Settings):
    """For script.loop megatron. All but min_replicas follows from the script's flags, and is
    written by `everstep megatron --dry-run` (docs/megatron-loop.md)."""

    min_replicas: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """The job never shrinks below so many replicas (DP x CP); it saves and waits instead. With the
    distributed optimizer, fewer replicas need more memory on each GPU."""
    context: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """The context-parallel size."""
    replicas_together: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """The job shrinks by so many replicas at a time, so that its context-parallel groups,
    expert-parallel groups and optimizer instances stay whole."""
    adjacent_replicas: int = Field(default=0, ge=0, le=MOST_DEVICES)
    """With --use-tp-pp-dp-mapping, the replicas whose ranks come before their next pipeline stage;
    0: all."""
    why_not_fewer: Text | None = None
    """Why the job cannot run on fewer replicas; null: it can."""
    state_bytes: int = Field(default=0, ge=0, le=10**16, json_schema_extra={"unit": "bytes"})
    """A low estimate of the size of a snapshot, over all ranks, with which host memory is checked
    before anything starts; 0: only the ranks check it, exactly, before the first step."""
    load: LoadConfig = Field(default_factory=LoadConfig)
    """Where a new run starts."""
