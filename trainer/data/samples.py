"""Where the samples of a job come from: an array of bytes, or tokenised data sets.

The samples of a step are a function of (seed, step), whatever they come from. So there is no
position to save, a redone step gets the same samples, and any rank can read any of them.

Tokens that a sample has beyond the vocabulary are refused when it is read. What `everstep data
build` writes beside a data set (`SetRecord`) shows that before a job starts, and so does a look
into the files of others.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from everstep.elastic.config.limits import LimitExceeded, read_limited
from everstep.elastic.config.paths import located
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.data.blend import Blend
from everstep.trainer.data.corpus import ByteCorpus, load_corpus
from everstep.trainer.data.documents import Documents
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.permutation import key_of
from everstep.trainer.data.sampling import sample_offsets
from everstep.trainer.data.token_file import TokenFile, Tokens, open_tokens

if TYPE_CHECKING:
    from everstep.trainer.config.run import DataConfig, RunConfig

LOOKED_AT_BYTES: Final = 64 << 20
"""Of a file that nothing is written about, how much is searched for tokens that are too large."""

VALIDATION: Final = 1
"""Distinguishes the orders of validation data from those of training data."""


class Samples(Protocol):
    """What a job trains on, or is validated with."""

    @property
    def fingerprint(self) -> str:
        """Size and digest; every worker of a job must have the same."""

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Tokens]:
        """These samples of the batch of a step, with seq_length + 1 tokens each.

        Raises DataError if a file was changed, or has tokens beyond the vocabulary.
        """


class SetRecord(msgspec.Struct, frozen=True):
    """What PREFIX.json says of a data set. `vocabulary` counts the ids of its `tokenizer`, and
    `end_of_document` is the one behind each document, if there is one."""

    tokenizer: str
    vocabulary: int
    end_of_document: int | None
    documents: int
    tokens: int
    largest_token: int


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
    `first` one of that step on."""

    def __init__(
        self,
        sets: Sequence[Documents],
        weights: Sequence[float],
        first: Callable[[int], int],
        vocabulary: int,
    ) -> None:
        self._sets, self._blend = sets, Blend(weights)
        self._first, self._vocabulary = first, vocabulary
        found = hashlib.blake2b(repr(self._blend.parts).encode(), digest_size=8)
        for each in sets:
            found.update(each.fingerprint.encode())
        self.copies = {f"{each.name}.bin": each.digest for each in sets}
        tokens = sum(each.tokens for each in sets)
        self.fingerprint = f"{tokens} tokens, {found.hexdigest()}"

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Tokens]:
        """See `Samples.read`."""
        first = self._first(step)
        return {index: self._sample(first + index) for index in indices}

    def _sample(self, number: int) -> Tokens:
        place, sample = self._blend.at(number)
        tokens = self._sets[place].sample(sample)
        if tokens.min() < 0 or tokens.max() >= self._vocabulary:
            position = int(((tokens < 0) | (tokens >= self._vocabulary)).argmax())
            problem = _too_large(self._sets[place].name, int(tokens[position]), self._vocabulary)
            raise DataError(f"{problem} (sample {sample}, position {position})")
        return tokens


def open_samples(config: RunConfig) -> Samples:
    """The training data. Raises DataError, and ValueError for missing or short texts."""
    data, train = config.data, config.train
    if data.kind == "megatron":
        return _tokens(config, data.weighted_paths, part=0, purpose=0)
    assert data.kind != "script", "trainer.script.samples opens those"
    corpus = load_corpus(
        data.kind, data.path, seq_length=train.seq_length, seed=train.seed, verbatim=data.verbatim
    )
    return ByteSamples(corpus, train.seed, train.global_batch_size, train.seq_length)


def open_validation(config: RunConfig) -> Samples | None:
    """The validation data; None if there are none. Raises what `open_samples` does."""
    data, train = config.data, config.train
    if train.valid_every is None:
        return None
    if data.kind == "megatron":
        if data.valid is not None:
            return _tokens(config, {data.valid: 1.0}, part=None, purpose=VALIDATION)
        return _tokens(config, data.weighted_paths, part=1, purpose=VALIDATION)
    corpus = load_corpus("text", data.valid, seq_length=train.seq_length, verbatim=data.verbatim)
    return ByteSamples(corpus, train.seed, train.valid_samples, train.seq_length)


def copies_of(samples: Samples, valid: Samples | None) -> dict[str, str]:
    """Digests, by name, of what the fingerprint of the training data says little or nothing of."""
    found = {} if valid is None else {"data.valid": valid.fingerprint}
    for each in (samples, valid):
        if isinstance(each, TokenSamples):
            found |= each.copies
    return found


def check_vocabulary(data: DataConfig, vocabulary: int) -> None:
    """Raises DataError if the data have tokens, or their tokenizer has ids, beyond `vocabulary`."""
    if data.kind != "megatron":
        return  # bytes, which every vocabulary has
    for prefix in filter(None, (*data.weighted_paths, data.valid)):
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


def read_record(prefix: str) -> SetRecord | None:
    """What is written beside a data set; None if nothing that this version can read is."""
    try:
        return msgspec.json.decode(read_limited(located(f"{prefix}.json")), type=SetRecord)
    except (OSError, LimitExceeded, RecursionError, msgspec.DecodeError):
        return None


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


def _tokens(
    config: RunConfig, weights: dict[str, float], part: int | None, purpose: int
) -> TokenSamples:
    """Blended data sets: of each, a part of its split, or all of it for None."""
    data, train = config.data, config.train
    cache = Path(data.cache).expanduser() if data.cache is not None else None
    if cache is not None:
        try:
            cache.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise DataError(f"data.cache: {cache} cannot be made: {error.strerror}") from None
    sets = []
    for number, prefix in enumerate(weights):
        file = open_tokens(prefix)
        documents: Range | None = Range(0, len(file.lengths))
        if part is not None:
            documents = split_bounds(data.split, len(file.lengths))[part]
        if documents is None:
            raise DataError(_no_part(file, data.split, part == 0))
        key = key_of(train.seed, purpose, number)
        sets.append(Documents(file, documents, train.seq_length, key, cache))
    # Validation has one step.
    first = partial(samples_before, train)
    return TokenSamples(sets, tuple(weights.values()), first, config.model.vocab_size)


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
