"""Opens the training and validation data of a job: a byte corpus, or tokenized data sets.

The samples of a step are a function of (seed, step) for every kind of data. There is no data loader
state to save, a repeated step gets the same samples, and any rank can read any sample. This also
holds across training stages, because the position of each data set follows from the earlier stages.

A sample with a token outside the vocabulary is rejected when it is read. To find such tokens before
a job starts, everstep reads the metadata that `everstep data build` writes (`SetRecord`), or scans
a part of a data set that has no metadata.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from everstep.elastic.config.paths import located
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.config.stages import TrainingStage, largest_batch, stages_of
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.marks import MARKS, open_marks
from everstep.trainer.data.record import read_record
from everstep.trainer.data.token_file import LOOKED_AT_BYTES, TokenFile, Tokens, open_tokens
from everstep.trainer.own_loop.data.blend import Blend, whole_parts
from everstep.trainer.own_loop.data.conversations import Conversations
from everstep.trainer.own_loop.data.corpus import ByteCorpus, load_corpus
from everstep.trainer.own_loop.data.documents import Documents
from everstep.trainer.own_loop.data.permutation import key_of
from everstep.trainer.own_loop.data.sample import Packed, Sample, SampleSource
from everstep.trainer.own_loop.data.sampling import sample_offsets

if TYPE_CHECKING:
    from everstep.trainer.config.data import DataConfig
    from everstep.trainer.config.run import RunConfig
    from everstep.trainer.config.train import TrainConfig


VALIDATION: Final = 1
"""A salt that separates the shuffle keys of validation data from those of training data."""


class Samples(Protocol):
    """The training or validation data of a job, addressed by step."""

    @property
    def fingerprint(self) -> str:
        """The size and digest of the data, which must be equal on all workers of a job."""

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Sample]:
        """Read the samples at `indices` of a step's global batch, with seq_length + 1 tokens each.

        Raises DataError if a file has changed, or has tokens outside the vocabulary.
        """


class ByteSamples:
    """Random windows of a byte corpus, drawn independently for each step of `batch` samples."""

    def __init__(self, corpus: ByteCorpus, seed: int, batch: int, seq_length: int) -> None:
        self._corpus = corpus
        self._seed, self._batch, self._seq_length = seed, batch, seq_length
        self.fingerprint = corpus.fingerprint

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Tokens]:
        """Return the corpus windows that are the samples at `indices` of a step's global batch."""
        corpus, length = self._corpus, self._seq_length
        offsets = sample_offsets(self._seed, step, self._batch, len(corpus), length)
        return {index: corpus.window(int(offsets[index]), length + 1) for index in indices}


class TokenSamples:
    """The samples of a weighted blend of tokenized data sets.

    Each step takes consecutive samples of the blend, starting at ``first(step)``. `used` has the
    number of samples that earlier training stages took from each data set.
    """

    def __init__(
        self,
        sets: Sequence[SampleSource],
        weights: Sequence[float],
        first: Callable[[int], int],
        vocabulary: int,
        used: Sequence[int] = (),
    ) -> None:
        self._sets, self._blend = sets, Blend(weights)
        self._first, self._vocabulary = first, vocabulary
        self._used = used or [0] * len(sets)
        found = hashlib.blake2b(repr(self._blend.parts).encode(), digest_size=8)
        for source in sets:
            found.update(source.fingerprint.encode())
        self.copies = {f"{source.name}.bin": source.digest for source in sets}
        tokens = sum(source.tokens for source in sets)
        self.fingerprint = f"{tokens} tokens, {found.hexdigest()}"

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Sample]:
        """Read the samples at `indices` of a step's global batch from the blended data sets."""
        first = self._first(step)
        return {index: self._sample(first + index) for index in indices}

    def used_before(self, step: int) -> list[int]:
        """Return how many samples the steps before `step` have taken from each data set."""
        own = self._blend.counts(self._first(step))
        return [before + more for before, more in zip(self._used, own, strict=True)]

    def _sample(self, number: int) -> Sample:
        place, own = self._blend.at(number)
        sample = self._sets[place].sample(own := self._used[place] + own)
        tokens = sample.tokens if isinstance(sample, Packed) else sample
        if tokens.min() < 0 or tokens.max() >= self._vocabulary:
            position = int(((tokens < 0) | (tokens >= self._vocabulary)).argmax())
            name, where = self._sets[place].name, f" (sample {own}, position {position})"
            raise DataError(_too_large(name, int(tokens[position]), self._vocabulary, where))
        return sample


class StagedSamples:
    """The samples of several training stages, keyed by each stage's first step.

    The fingerprint covers only the first stage, so it does not change when stages are added.
    """

    def __init__(self, by_first_step: Mapping[int, Samples]) -> None:
        self.by_first_step = by_first_step
        self.fingerprint = by_first_step[0].fingerprint

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Sample]:
        """Read the samples at `indices` of a step's global batch from its training stage's data."""
        first = max(start for start in self.by_first_step if start <= step)
        return self.by_first_step[first].read(step, indices)


def open_samples(config: RunConfig) -> Samples:
    """Open the training data. Raises DataError, or ValueError for missing or short text files."""
    assert config.data.kind != "script", "trainer.own_loop.script.samples opens those"
    found: dict[int, Samples] = {}
    opened = _token_stages(config) if config.data.kind == "megatron" else _byte_stages(config)
    for stage in stages_of(config.train):
        try:
            found[stage.first_step] = next(opened)
        except ValueError as error:
            if stage.number:
                raise DataError(f"train.stages, stage {stage.number}: {error}") from None
            raise
    return StagedSamples(found) if config.train.stages else found[0]


def open_validation(config: RunConfig, seq_length: int | None = None) -> Samples | None:
    """Open the validation data at `seq_length`, by default the job's. Returns None if it has none.

    Raises the same errors as `open_samples`.
    """
    data, train, length = config.data, config.train, seq_length or config.train.seq_length
    if train.valid_every is None:
        return None
    if data.kind != "megatron":
        corpus = load_corpus("text", data.valid, seq_length=length, verbatim=data.verbatim)
        return ByteSamples(corpus, train.seed, train.valid_samples, length)
    weights, part = (data.weighted_paths, 1) if data.valid is None else ({data.valid: 1.0}, None)
    try:
        sets = [
            open_source(config, prefix, part, key_of(train.seed, VALIDATION, number), length)
            for number, prefix in enumerate(weights)
        ]
    except DataError as error:
        if stage := next((e.number for e in stages_of(train) if e.train.seq_length == length), 0):
            raise DataError(f"train.stages, stage {stage}, validation: {error}") from None
        raise
    # Validation has one step.
    return TokenSamples(sets, tuple(weights.values()), lambda _step: 0, config.model.vocab_size)


def stage_weights(data: DataConfig, stage: TrainingStage) -> dict[str, float]:
    """Return the weight of each tokenized data set in a training stage, by its prefix."""
    return {entry.path: entry.weight for entry in stage.blend} or data.weighted_paths


def copies_of(samples: Samples, valid: Samples | None) -> dict[str, str]:
    """Return a digest of each token file by its path, plus a digest of the validation data.

    Workers compare these digests to verify that their hosts have identical files. The fingerprint
    of the training data alone would miss some differences.
    """
    found = {} if valid is None else {"data.valid": valid.fingerprint}
    stages = samples.by_first_step.values() if isinstance(samples, StagedSamples) else [samples]
    for data in (*stages, valid):
        if isinstance(data, TokenSamples):
            found |= data.copies
    return found


def has_conversations(config: RunConfig) -> bool:
    """Return whether any training stage or the validation uses a chat data set.

    Conversations never attend to each other, even without `train.document_masking`.
    """
    prefixes = data_sets(config.data, config.train)
    return any(located(f"{prefix}{MARKS}.idx").exists() for prefix in prefixes)


def check_vocabulary(data: DataConfig, vocabulary: int, train: TrainConfig | None = None) -> None:
    """Raise DataError if the data or its tokenizer has token ids outside `vocabulary`.

    If `train` is given, the data sets of its training stages are checked too.
    """
    for prefix in data_sets(data, train):
        record = read_record(prefix)
        if record is not None and record.vocabulary > vocabulary:
            raise DataError(
                f"{prefix} was built with {record.tokenizer}, which has {record.vocabulary} token "
                f"ids, but model.vocab_size is {vocabulary}. Set model.vocab_size to "
                f"{record.vocabulary}."
            )
        if record is None:
            largest = open_tokens(prefix).largest_token(LOOKED_AT_BYTES)
            if largest >= vocabulary:
                raise DataError(_too_large(prefix, largest, vocabulary))


def data_sets(data: DataConfig, train: TrainConfig | None) -> list[str]:
    """Return the prefixes of all tokenized data sets: for training, validation and later stages."""
    if data.kind != "megatron":
        return []
    later = [entry.path for stage in (stages_of(train) if train else ()) for entry in stage.blend]
    return list(filter(None, dict.fromkeys((*data.weighted_paths, data.valid, *later))))


def split_bounds(split: str, documents: int) -> tuple[Range | None, ...]:
    """Return the ranges of documents for training, validation and test, with None for an empty one.

    `split` has the format of Megatron's --split, and the bounds are the same as Megatron's.
    """
    numbers = [float(number) for number in re.findall(r"[.0-9]+", split)]
    numbers += [0.0] * (3 - len(numbers))
    parts = [number / sum(numbers) for number in numbers]
    # Megatron rounds the running sum, so fsum would give other bounds.
    bounds = [round(bound * documents) for bound in accumulate(parts, initial=0.0)]
    return tuple(Range(start, stop) if start < stop else None for start, stop in pairwise(bounds))


def _byte_stages(config: RunConfig) -> Iterator[Samples]:
    """Yield the samples of each training stage of a byte corpus. Each stage draws independently."""
    data, train = config.data, config.train
    assert data.kind != "megatron" and data.kind != "script"
    loaded: dict[str | None, ByteCorpus] = {}
    for stage in stages_of(train):
        path, length = stage.blend[0].path if stage.blend else data.path, stage.train.seq_length
        if path not in loaded or len(loaded[path]) <= length:
            loaded[path] = load_corpus(
                data.kind, path, seq_length=length, seed=train.seed, verbatim=data.verbatim
            )
        yield ByteSamples(loaded[path], train.seed, largest_batch(train), length)


def _token_stages(config: RunConfig) -> Iterator[Samples]:
    """Yield the samples of each training stage. Every data set continues where it was last used."""
    train = config.train
    sets: dict[str, SampleSource] = {}
    lengths: dict[str, int] = {}
    used: dict[str, int] = {}
    samples: TokenSamples | None = None
    prefixes, before = list[str](), None
    for stage in stages_of(train):
        weights, length = stage_weights(config.data, stage), stage.train.seq_length
        # Weights of 8 and 2 are the same blend as 0.8 and 0.2.
        dealt = list(weights), whole_parts(list(weights.values())), length
        if samples is None or dealt != before:
            if samples is not None:
                used |= zip(prefixes, samples.used_before(stage.first_step), strict=True)
            for prefix in weights:
                if prefix not in sets:
                    key = key_of(train.seed, 0, len(sets))
                    opened = open_source(config, prefix, 0, key, length)
                    _refuse_other_path(opened, sets.values() if stage.number else ())
                    sets[prefix] = opened
                elif lengths[prefix] != length:
                    sets[prefix] = sets[prefix].continued(used.pop(prefix), length)
                lengths[prefix] = length
            prefixes, before = list(weights), dealt
            samples = TokenSamples(
                [sets[prefix] for prefix in weights],
                tuple(weights.values()),
                partial(_samples_since, train, stage.samples_before),
                config.model.vocab_size,
                [used.get(prefix, 0) for prefix in weights],
            )
        yield samples


def _refuse_other_path(new: SampleSource, earlier: Iterable[SampleSource]) -> None:
    """Raise DataError if an earlier training stage used the same data set under another path.

    Under the new path, the data set would be read from its beginning again and repeat samples.
    """
    for source in earlier:
        if source.fingerprint == new.fingerprint:
            raise DataError(
                f"{new.name} has the same data as {source.name}, and would repeat its samples. Use "
                f"the path {source.name}, so that the data set continues where it stopped."
            )


def _samples_since(train: TrainConfig, earlier: int, step: int) -> int:
    return samples_before(train, step) - earlier


def open_source(
    config: RunConfig, prefix: str, part: int | None, key: int, seq_length: int
) -> SampleSource:
    """Open split number `part` of a data set, or the whole set for None. Raises DataError."""
    data = config.data
    cache = Path(data.cache).expanduser() if data.cache is not None else None
    if cache is not None:
        try:
            cache.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise DataError(f"data.cache: {cache} cannot be created: {error.strerror}.") from None
    file = open_tokens(prefix)
    _check_tokenizer(config, prefix)
    documents: Range | None = Range(0, len(file.lengths))
    if part is not None:
        documents = split_bounds(data.split, len(file.lengths))[part]
    if documents is None:
        raise DataError(_no_part(file, data.split, part == 0))
    if (marks := open_marks(file)) is not None:
        return Conversations(file, marks, documents, seq_length, key)
    return Documents(file, documents, seq_length, key, cache, config.train.document_masking)


def _check_tokenizer(config: RunConfig, prefix: str) -> None:
    """Raise DataError if an earlier data set of the job was built with a different tokenizer."""
    if "tokenizer" in config.checkpoint.initial_may_differ or not (own := read_record(prefix)):
        return
    if not own.vocabulary_digest and not config.train.stages:
        return  # Earlier versions built this data set, and ran such jobs with any tokenizers.
    for other in takewhile(lambda path: path != prefix, data_sets(config.data, config.train)):
        if (record := read_record(other)) is None:
            continue
        if not record.has_tokenizer(own.tokenizer, own.vocabulary, own.vocabulary_digest):
            raise DataError(
                f"{prefix} was built with a different tokenizer ({own.tokenizer}, "
                f"{own.vocabulary:,} ids) than {other} ({record.tokenizer}, {record.vocabulary:,} "
                "ids). Build both with the same --tokenizer. If their ids do mean the same tokens, "
                "add tokenizer to checkpoint.initial_may_differ."
            )
        if record.vocabulary_digest:
            return  # The others are compared with this one.


def _no_part(file: TokenFile, split: str, for_training: bool) -> str:
    purpose = "training" if for_training else "validation"
    remedy = "Change the split." if for_training else "Change the split, or set data.valid."
    return (
        f"data.split {split!r} leaves none of the {len(file.lengths)} documents of "
        f"{file.prefix} for {purpose}. {remedy}"
    )


def _too_large(prefix: str, token: int, vocabulary: int, where: str = "") -> str:
    return (
        f"{prefix}.bin has token {token}{where}, but model.vocab_size is {vocabulary}. "
        "Set model.vocab_size to the vocabulary size of the data set's tokenizer."
    )
