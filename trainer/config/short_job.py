"""A short job file, which names a Megatron script but lacks what follows from the script's flags.

It stands for a command line of `everstep megatron`, and its other settings act like `--set`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from pydantic import ConfigDict, Field, field_validator

from everstep.elastic.config.base import Settings
from everstep.elastic.config.cluster import ClusterConfig
from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.config.store import StoreConfig
from everstep.trainer.config.file import (
    explained,
    load_settings,
    merged,
    read_settings,
    with_overrides,
)
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script, ScriptConfig, check_paths, job_name
from everstep.trainer.config.train import TrainConfig

OF_THIS_HOST: Final = ("store", "notify", "metrics", "kubernetes")
"""The sections that may differ between the processes of a job."""


class _Known(Settings):
    """The sections that can be validated without reading the script."""

    model_config = ConfigDict(extra="ignore")

    job: str = RunConfig.model_fields["job"]  # type: ignore[assignment]
    script: ScriptConfig
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    store: StoreConfig = Field(default_factory=StoreConfig)
    metrics: MetricsConfig = Field(default_factory=MetricsConfig)

    @field_validator("script", mode="before")
    @classmethod
    def _check_paths(cls, section: Any) -> Any:
        """Unlike a complete file, this one has no words that a shell has already expanded."""
        if isinstance(section, dict):
            check_paths(section)
        return section


@dataclass(frozen=True, slots=True)
class ShortJob:
    """A short job file with its overrides. `source` names it in error messages."""

    source: str
    settings: dict[str, Any]
    job: str
    script: Script
    store: StoreConfig
    metrics: MetricsConfig

    def as_running(self, stored: dict[str, Any]) -> RunConfig:
        """Return a running job's `stored` settings for this host, even if the file has changed."""
        own = {name: self.settings.get(name, {}) for name in OF_THIS_HOST}
        return load_settings(stored | own, f"The running job {self.job}")

    def completed_by(self, stored: dict[str, Any]) -> RunConfig:
        """Return the file's settings, and a running job's for the rest. Raises ConfigError."""
        shared = {name: value for name, value in stored.items() if name not in OF_THIS_HOST}
        source = f"{self.source} differs from the running job {self.job}, and"
        return load_settings(merged(shared, self.settings), source)


def is_short(settings: dict[str, Any]) -> bool:
    """Return whether these are the settings of a short job file."""
    train = settings.get("train")
    required = (name for name, field in TrainConfig.model_fields.items() if field.is_required())
    return not (isinstance(train, dict) and all(name in train for name in required))


def short_job(settings: dict[str, Any], source: str, overrides: Sequence[str] = ()) -> ShortJob:
    """Validate a short job file as far as possible without its script. Raises ConfigError."""
    tree = with_overrides(settings, overrides)
    tree.setdefault("script", {})
    with explained(source):
        known = _Known.model_validate(tree)
    path = known.script.path
    if not known.script.is_program:
        tree["script"]["path"] = path = str(Path(path).absolute())
    script = known.script.model_copy(update={"path": path}).called
    name = tree.get("job", job_name(script))
    return ShortJob(source, tree, name, script, known.store, known.metrics)


def load_as_written(path: Path, overrides: Sequence[str] = ()) -> RunConfig | ShortJob:
    """Load a complete or a short job file, without reading its script. Raises ConfigError."""
    settings = read_settings(path)
    return (short_job if is_short(settings) else load_settings)(settings, str(path), overrides)
