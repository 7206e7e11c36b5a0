"""The files that say which samples of which data sets each step reads.

steps.jsonl cannot tell, because it lacks the steps that halted the job or were rolled back.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
from xxhash import xxh3_64_hexdigest

from everstep.elastic.run_files.lines import LineFile, replace_file
from everstep.elastic.run_files.run_dir import BATCHES

POSITIONS = "positions.jsonl"


class Source(msgspec.Struct, frozen=True):
    """A GPTDataset: the path prefixes of its .bin and .idx, and of its cached indexes."""

    prefix: str
    indexes: str


class TrainingData(msgspec.Struct, frozen=True):
    """Megatron's training data set, or the reason why its documents are unknown."""

    why_unknown: str = ""
    sources: tuple[Source, ...] = ()
    samples: int = 0
    extra_token: int = 1
    """1 if a sample also reads the label of its last token, or else 0."""
    weights: tuple[float, ...] = ()
    """The weights of the sources, if they are blended."""
    is_exhaustive: bool = False
    """Whether the weights are numbers of samples, all of which the blend uses."""
    indexes: str = ""
    """The path prefix of the blend's indexes, if Megatron has cached them."""

    @property
    def file_name(self) -> str:
        """A name that depends only on the content, so that all recoveries share one file."""
        return f"{xxh3_64_hexdigest(msgspec.json.encode(self))}.json"


class Position(msgspec.Struct, frozen=True):
    """The batch of a step. Those of later steps follow it, until there is another position."""

    step: int
    first_sample: int
    batch_size: int
    data: str
    """The name of the file with the `TrainingData`."""

    def samples_of(self, step: int) -> range:
        """Return the samples of this step or a later one, as indexes into the data set."""
        first = self.first_sample + (step - self.step) * self.batch_size
        return range(first, first + self.batch_size)


def write_position(run_dir: Path, position: Position, data: TrainingData) -> None:
    """Append a position, which replaces those of its own and later steps. Raises OSError."""
    if not (path := run_dir / BATCHES / position.data).exists():
        replace_file(path, msgspec.json.encode(data))
    LineFile(run_dir / BATCHES / POSITIONS).append(msgspec.json.encode(position) + b"\n")
