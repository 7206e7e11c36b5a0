"""The `data` section of a job's settings."""

from __future__ import annotations

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from everstep.elastic.config.base import MAX_STEPS, Settings, Text


class BlendPart(Settings):
    """One data set of a blend."""

    path: Text
    """The PREFIX of the data set's files PREFIX.bin and PREFIX.idx."""
    weight: float = Field(gt=0, le=1e15)
    """The data set's share of all samples, relative to the other weights."""


class DataConfig(Settings):
    """The training and validation data."""

    kind: Literal["builtin_text", "text", "mock", "megatron", "script"] = "builtin_text"
    """Kind of training data. `megatron` reads tokenized .bin/.idx files, such as `everstep data
    build` writes. `text` reads your text files as bytes, `builtin_text` reads the sources of
    Python's standard library, and `mock` generates random bytes. `script` uses the data set of
    script.path. The default is `megatron` if data.blend is set, and `text` if data.path is set.

    With `text`, every worker holds the files in memory. Compressed files are decompressed, and a
    file with a byte-order mark is converted to UTF-8. JSON, tables, archives and token files are
    rejected unless data.verbatim is set."""
    path: Text | None = None
    """Path of the training data. For `data.kind: text`, it is a file, directory or glob. For
    `megatron`, it is the PREFIX of PREFIX.bin and PREFIX.idx."""
    verbatim: bool = False
    """With `data.kind: text`, train on the raw bytes of the files, even if they are JSON, tables or
    compressed, or have a byte-order mark."""
    blend: tuple[BlendPart, ...] = ()
    """Several weighted data sets of kind `megatron`, instead of data.path. The number of samples
    taken from each data set stays within one sample of its weighted share. Weights count samples,
    and are rounded to multiples of 1/65,536 unless they are simpler fractions."""
    split: Annotated[
        str,
        Field(
            pattern=r"^\d+(\.\d+)?(,\d+(\.\d+)?){0,2}$",
            json_schema_extra={"patternErrorMessage": "up to three numbers, such as 969,30,1"},
        ),
    ] = "1,0,0"
    """Proportions of the documents for training, validation and test, as in Megatron's `--split`.
    It applies to data of kind `megatron`."""
    valid: Text | None = None
    """Path of the validation data, of the same kind and form as data.path. If null, validation uses
    the second part of data.split. With `data.kind: text`, validation requires this setting."""
    cache: Text | None = None
    """Directory in which the shuffled document order is cached for `data.kind: megatron`, so that
    all processes of a node share one copy. The order takes 16 bytes per document and epoch. If
    null, each process keeps the order in its own memory. Chat data does not use the cache, and
    takes 12 bytes per conversation in each worker."""
    leave_out: tuple[Annotated[int, Field(ge=0, le=MAX_STEPS)], ...] = ()
    """Global batches to skip, such as those that caused a loss spike. They are numbered from 0 in
    the order of the data. A rollback can skip more batches, in addition to these.

    A skipped batch uses up its iteration, as with `--iterations-to-skip`, so batch N is iteration N
    + 1 of Megatron's log.

    On the frozen loop, each step instead takes the next batch that is not skipped."""

    @model_validator(mode="after")
    def _path_means_text(self) -> Self:
        if self.blend:
            self._follow(kind="megatron")
        elif self.path is not None:
            self._follow(kind="text")
        return self

    @property
    def weighted_paths(self) -> dict[str, float]:
        """The weight of each data set of kind `megatron`, by its path."""
        if self.kind != "megatron":
            return {}
        if self.path is not None:
            return {self.path: 1.0}
        return {part.path: part.weight for part in self.blend}
