"""Where the samples of a job come from: an array of bytes, or tokenised data sets.

The samples of a step are a function of (seed, step), whatever they come from. So there is no
position to save, a redone step gets the same samples, and any rank can read any of them. That holds
across stages too: where each data set stands in a stage follows from the stages before it.

Tokens that a sample has beyond the vocabulary are refused when it is read. What `everstep data
build` writes beside a data set (`SetRecord`) shows that before a job starts, and so does a look
into the files of others.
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
from everstep.trainer.data.blend import Blend, whole_parts
from everstep.trainer.data.conversations import MARKS, Conversations, open_marks
from everstep.trainer.data.corpus import ByteCorpus, load_corpus
from everstep.trainer.data.documents import Documents
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.permutation import key_of
from everstep.trainer.data.record import read_record
from everstep.trainer.data.sample import Packed, Sample, SampleSource
from everstep.trainer.data.sampling import sample_offsets
from everstep.trainer.data.token_file import TokenFile, Tokens, open_tokens

if TYPE_CHECKING:
    from everstep.trainer.config.run import DataConfig, RunConfig, TrainConfig

LOOKED_AT_BYTES: Final = 64 << 20
"""Of a file that nothing is written about, how much is searched for tokens that are too large."""

VALIDATION: Final = 1
"""Distinguishes the orders of validation data from those of training data."""


class Samples(Protocol):
    """What a job trains on, or is validated with."""

    @property
    def fingerprint(self) -> str:
        """Size and digest; every worker of a job must have the same."""

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Sample]:
        """These samples of the batch of a step, with seq_length + 1 tokens each.

        Raises DataError if a file was changed, or has tokens beyond the vocabulary.
        """


class ByteSamples:
    """Windows of a corpus of bytes, drawn anew for each step of `batch` samples."""

    def __init__(self, corpus: ByteCorpus, seed: int, batch: int, seq_length: int) -> None:
        self._corpus = corpus
        self._seed, self._batch, self._seq_length = seed, batch, seq_length
        self.fingerprint = corpus.fingerprint

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Tokens]:
        """See `Samples.read`."""
        corpus, length = self._corpus, self._seq_length
        offsets = sample_offsets(self._seed, step, self._batch, len(corpus), length)
        return {index: corpus.window(int(offsets[index]), length + 1) for index in indices}


class TokenSamples:
    """Samples of data sets that are blended by weight; each step takes the next ones, from the
    `first` one of that step on. Earlier stages have `used` so many samples of each data set."""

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
        for each in sets:
            found.update(each.fingerprint.encode())
        self.copies = {f"{each.name}.bin": each.digest for each in sets}
        tokens = sum(each.tokens for each in sets)
        self.fingerprint = f"{tokens} tokens, {found.hexdigest()}"

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Sample]:
        """See `Samples.read`."""
        first = self._first(step)
        return {index: self._sample(first + index) for index in indices}

    def used_before(self, step: int) -> list[int]:
        """How many samples of each data set the steps before `step` have taken."""
        own = self._blend.counts(self._first(step))
        return [before + more for before, more in zip(self._used, own, strict=True)]

    def _sample(self, number: int) -> Sample:
        place, own = self._blend.at(number)
        sample = self._sets[place].sample(own := self._used[place] + own)
        tokens = sample.tokens if isinstance(sample, Packed) else sample
        if tokens.min() < 0 or tokens.max() >= self._vocabulary:
            position = int(((tokens < 0) | (tokens >= self._vocabulary)).argmax())
            problem = _too_large(self._sets[place].name, int(tokens[position]), self._vocabulary)
            raise DataError(f"{problem} (sample {own}, position {position})")
        return sample


class StagedSamples:
    """The samples of several stages, `by_first_step`. The fingerprint is that of the first stage,
    so that it stays the same when stages are added."""

    def __init__(self, by_first_step: Mapping[int, Samples]) -> None:
        self.by_first_step = by_first_step
        self.fingerprint = by_first_step[0].fingerprint

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Sample]:
        """See `Samples.read`."""
        first = max(each for each in self.by_first_step if each <= step)
        return self.by_first_step[first].read(step, indices)


def open_samples(config: RunConfig) -> Samples:
    """The training data. Raises DataError, and ValueError for missing or short texts."""
    assert config.data.kind != "script", "trainer.script.samples opens those"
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
    """The validation data, at a stage's `seq_length` or the job's; None if there are none. Raises
    what `open_samples` does."""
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
    """The data sets of a stage, of kind megatron, with their weights."""
    return {each.path: each.weight for each in stage.blend} or data.weighted_paths


def copies_of(samples: Samples, valid: Samples | None) -> dict[str, str]:
    """Digests, by name, of what the fingerprint of the training data says little or nothing of."""
    found = {} if valid is None else {"data.valid": valid.fingerprint}
    stages = samples.by_first_step.values() if isinstance(samples, StagedSamples) else [samples]
    for each in (*stages, valid):
        if isinstance(each, TokenSamples):
            found |= each.copies
    return found


def has_conversations(config: RunConfig) -> bool:
    """Whether a data set of any stage, or of validation, has conversations. Those are masked from
    each other even without `train.document_masking`."""
    prefixes = data_sets(config.data, config.train)
    return any(located(f"{prefix}{MARKS}.idx").exists() for prefix in prefixes)


def check_vocabulary(data: DataConfig, vocabulary: int, train: TrainConfig | None = None) -> None:
    """Raises DataError if the data have tokens, or their tokenizer has ids, beyond `vocabulary`.
    With `train`, the data of its stages count too."""
    for prefix in data_sets(data, train):
        record = read_record(prefix)
        if record is not None and record.vocabulary > vocabulary:
            raise DataError(
                f"{prefix} was made with {record.tokenizer}, which has {record.vocabulary} token "
                f"ids, but model.vocab_size is {vocabulary}; set that to {record.vocabulary}"
            )
        if record is None:
            largest = open_tokens(prefix).largest_token(LOOKED_AT_BYTES)
            if largest >= vocabulary:
                raise DataError(_too_large(prefix, largest, vocabulary))


def data_sets(data: DataConfig, train: TrainConfig | None) -> list[str]:
    """The prefixes of all data sets of kind megatron: for training, validation and later stages."""
    if data.kind != "megatron":
        return []
    later = [each.path for stage in (stages_of(train) if train else ()) for each in stage.blend]
    return list(filter(None, dict.fromkeys((*data.weighted_paths, data.valid, *later))))


def split_bounds(split: str, documents: int) -> tuple[Range | None, ...]:
    """Which documents are for training, validation and test; None: none are.

    `split` has their relative numbers, as Megatron writes them, and the bounds are Megatron's.
    """
    numbers = [float(number) for number in re.findall(r"[.0-9]+", split)]
    numbers += [0.0] * (3 - len(numbers))
    parts = [number / sum(numbers) for number in numbers]
    # Not fsum: what Megatron rounds is the sum of these, one after the other.
    bounds = [round(bound * documents) for bound in accumulate(parts, initial=0.0)]
    return tuple(Range(start, stop) if start < stop else None for start, stop in pairwise(bounds))


def _byte_stages(config: RunConfig) -> Iterator[Samples]:
    """The samples of each stage. They are drawn at random, so no stage depends on another."""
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
    """The samples of each stage. Every data set continues where it was used last."""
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
    """Data sets are known by their paths, so the same one at another path would start over."""
    for each in earlier:
        if each.fingerprint == new.fingerprint:
            raise DataError(
                f"{new.name} has the same data as {each.name}, and would repeat its samples; write "
                f"its path as {each.name}, so that it continues"
            )


def _samples_since(train: TrainConfig, earlier: int, step: int) -> int:
    return samples_before(train, step) - earlier


def open_source(
    config: RunConfig, prefix: str, part: int | None, key: int, seq_length: int
) -> SampleSource:
    """A `part` of the split of one data set, or all of it for None. Raises DataError."""
    data = config.data
    cache = Path(data.cache).expanduser() if data.cache is not None else None
    if cache is not None:
        try:
            cache.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise DataError(f"data.cache: {cache} cannot be made: {error.strerror}") from None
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
    """Raises DataError if the job names an earlier data set that has another tokenizer."""
    if "tokenizer" in config.checkpoint.initial_may_differ or not (own := read_record(prefix)):
        return
    if not own.vocabulary_digest and not config.train.stages:
        return  # Earlier versions made this data set, and ran such a job whatever its tokenizers.
    for other in takewhile(lambda each: each != prefix, data_sets(config.data, config.train)):
        if (record := read_record(other)) is None:
            continue
        if not record.has_tokenizer(own.tokenizer, own.vocabulary, own.vocabulary_digest):
            raise DataError(
                f"{prefix} was made with another tokenizer ({own.tokenizer}, {own.vocabulary:,} "
                f"ids) than {other} ({record.tokenizer}, {record.vocabulary:,} ids); build both "
                "with the same --tokenizer, or, if their ids do mean the same, put tokenizer into "
                "checkpoint.initial_may_differ"
            )
        if record.vocabulary_digest:
            return  # The others are compared with this one.


def _no_part(file: TokenFile, split: str, for_training: bool) -> str:
    purpose = "training" if for_training else "validation"
    return (
        f"data.split {split!r} leaves none of the {len(file.lengths)} documents of {file.prefix} "
        f"for {purpose}; change it" + ("" if for_training else ", or set data.valid")
    )


def _too_large(prefix: str, token: int, vocabulary: int) -> str:
    return (
        f"{prefix}.bin has token {token}, but model.vocab_size is {vocabulary}; set that to what "
        "its tokenizer has"
    )
