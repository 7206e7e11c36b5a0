"""The trainer's part of the specification that the launcher passes to each worker process."""

from __future__ import annotations

from pydantic import Field

from everstep.elastic.config.base import Settings
from everstep.trainer.config.run import RunConfig


class Payload(Settings):
    """The job's settings and data fingerprints, as the launcher passes them to each worker."""

    config: RunConfig
    corpus: str
    """The fingerprint of the data that the launcher read. A worker that reads other data, because
    the files changed meanwhile, must not join the job."""
    copies: dict[str, str] = Field(default_factory=dict)
    """A digest of each token file and of the validation text, which covers more of the data than
    `corpus` does. It is not stored with the run."""
    model: str | None = None
    """The digest of the model."""
    metrics: tuple[str, ...] = ()
    """The names of the metrics that a script's loss function returns."""
    reads_ahead: bool = True
    """Whether samples may be prefetched. It is false if the loss function uses the global random
    generators, because reading a sample seeds them."""
    sources: dict[str, str] = Field(default_factory=dict)
    """The fingerprints of the data of all training stages, by path."""
