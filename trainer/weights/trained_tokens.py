"""Determines the tokenizer that a model was trained with, and its BOS, EOS and padding ids.

The data set is consulted first, because `everstep data build` records its tokenizer and its
end-of-document id. Next are the arguments of a Megatron script. Last is the source model, the
Hugging Face model from which the run took its weights or its architecture.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import Any, Final

from everstep.elastic.config.paths import located
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.hub import optional_file
from everstep.trainer.config.run import RunConfig
from everstep.trainer.data.marks import open_marks
from everstep.trainer.data.record import SetRecord, read_record
from everstep.trainer.data.token_file import open_tokens
from everstep.trainer.own_loop.data.samples import data_sets
from everstep.trainer.weights import megatron_tokenizer
from everstep.trainer.weights.hf_files import hf_initial
from everstep.trainer.weights.hf_tokenizer import HfTokenizer, read_object, read_tokenizer
from everstep.trainer.weights.megatron_tokenizer import Arguments

BOS = "bos_token_id"
EOS = "eos_token_id"
PAD = "pad_token_id"
_OF_WRITER: Final = ("_from_model_config", "transformers_version")
_WHERE: Final = "If that is a relative path, run this command where the job was started."


@dataclass(frozen=True, slots=True)
class Tokens:
    """A trained model's tokenizer, if it is known, and the content of its
    generation_config.json."""

    tokenizer: HfTokenizer | None
    generation: dict[str, Any]

    @property
    def ids(self) -> dict[str, Any]:
        """The BOS, EOS and padding ids for config.json.

        An unknown id is None, because transformers would use a default if its key were missing.
        """
        return {key: self.generation.get(key) for key in (BOS, EOS, PAD)}

    @property
    def ends(self) -> list[int]:
        """The ids at which generation stops."""
        return _listed(self.generation.get(EOS))

    def write(self, out: Path) -> None:
        """Write generation_config.json and the tokenizer's files into the directory `out`."""
        (out / "generation_config.json").write_text(json.dumps(self.generation, indent=2))
        if self.tokenizer is not None:
            self.tokenizer.write(out)


@dataclass(frozen=True, slots=True)
class _Source:
    """The tokenizer and the special token ids of the Hugging Face model that a run is based on.

    `generation` has the ids from both config.json and generation_config.json. `gave_weights` is
    true if the run started from that model's weights. The run's data was then assumed to use the
    same tokenizer.
    """

    tokenizer: HfTokenizer | None
    generation: dict[str, Any]
    gave_weights: bool


def tokens_of(config: RunConfig, arguments: Arguments, size: int, name: str | None) -> Tokens:
    """Return the tokenizer and the special token ids of a run whose model has `size` ids.

    `name` overrides the run's tokenizer. Raises ValueError or OSError.
    """
    own = [*data_sets(config.data, config.train)]
    prefixes = [*own, *megatron_tokenizer.data_prefixes(arguments)]
    records = {prefix: record for prefix in prefixes if (record := read_record(prefix))}
    if own and not records and not located(f"{own[0]}.idx").exists():
        _warn(
            f"The data set {own[0]} was not found, so its tokenizer and its end-of-document id are "
            f"unknown. {_WHERE}"
        )
    record = next(iter(records.values()), None)
    source = _source_of(config)
    if name:
        tokenizer: HfTokenizer | None = _given(name, size, record, source)
    else:
        tokenizer = _found(_candidates(config, arguments, size, record, source), record)
    ends = _listed([entry.end_of_document for entry in records.values()])
    if (end := arguments.get("null_tokenizer_eod_id")) is not None:
        ends.append(int(end))
    if tokenizer is None:
        return Tokens(None, _generation(None, source, ends, size))
    if tokenizer.size > size:
        _warn(
            f"{tokenizer.name} has {tokenizer.size} ids, but the model has only the first {size}."
        )
    chats = [prefix for prefix, entry in records.items() if entry.marked_tokens is not None]
    ends += _listed([_end_of_answer(prefix, tokenizer) for prefix in chats])
    tokenizer = _completed(tokenizer, source, ends)
    # Megatron's preprocessing ends each document with the tokenizer's own end-of-document token.
    if chats or (not ends and arguments.get("tokenizer_type")):
        ends += _listed(tokenizer.end)
    templates = [
        arguments.get("chat_template"),
        *(entry.chat_template for entry in records.values()),
    ]
    if template := next(filter(None, reversed(templates)), None):
        tokenizer = tokenizer.with_template(template)
    # transformers truncates to this length, which a longer context has outgrown.
    most = tokenizer.settings.get("model_max_length")
    length = config.train.seq_length
    if isinstance(most, int) and most < length:
        tokenizer = replace(tokenizer, settings=tokenizer.settings | {"model_max_length": length})
    is_tuned = arguments.get("finetune") or arguments.get("pretrained_checkpoint")
    # `data build` puts nothing before a text, so a new model has never seen a start token there.
    if records and not (source.gave_weights or is_tuned):
        tokenizer = tokenizer.without_framing()
    return Tokens(tokenizer, _generation(tokenizer, source, ends, size))


def _source_of(config: RunConfig) -> _Source:
    initial = config.checkpoint.initial or ""
    model = config.model
    if not (name := hf_initial(config) or model.hf):
        return _Source(None, {}, initial.startswith("megatron:"))
    tokenizer = None
    model_json = json.loads(model.hf_config or "{}")
    generation = {}
    # The source model may have been moved or deleted since the run.
    with suppress(ValueError, OSError):
        if name != model.hf:
            model_json = read_object(optional_file(name, "config.json"))
        generation = read_object(optional_file(name, "generation_config.json"))
        tokenizer = read_tokenizer(f"hf:{name}")
    if initial and tokenizer is None and not optional_file(name, "config.json"):
        _warn(
            f"{name} cannot be read, so the export lacks its generation_config.json, which may "
            f"have more end-of-sequence ids. {_WHERE}"
        )
    sections = (generation, model_json, model_json.get("text_config") or {})
    ids = {
        k: v for part in sections[::-1] for k, v in part.items() if k in (BOS, PAD) and _listed(v)
    }
    ends = [id for part in sections for id in _listed(part.get(EOS))]
    gave_weights = bool(initial) and "tokenizer" not in config.checkpoint.initial_may_differ
    return _Source(tokenizer, generation | ids | {EOS: ends}, gave_weights)


def _given(name: str, size: int, record: SetRecord | None, source: _Source) -> HfTokenizer:
    tokenizer = read_tokenizer(name, size)
    is_of_data = record is not None and _made(tokenizer, record)
    is_of_source = source.tokenizer is not None and source.tokenizer.digest == tokenizer.digest
    if tokenizer.size > size and not (is_of_data or is_of_source):
        raise ModelRefused(
            f"The tokenizer needs {tokenizer.size} ids, but the model has {size}. Give the "
            "tokenizer of the training data with --tokenizer."
        )
    if record is not None and not is_of_data:
        _warn(
            f"{name} has different tokens than {record.tokenizer}, with which the data was built."
        )
    return tokenizer


def _candidates(
    config: RunConfig, arguments: Arguments, size: int, record: SetRecord | None, source: _Source
) -> Iterator[Callable[[], HfTokenizer | None]]:
    kind = config.data.kind
    if record is not None:
        yield partial(read_tokenizer, record.tokenizer, size)
    yield partial(megatron_tokenizer.tokenizer_of, arguments)
    if kind == "mock" and source.generation:
        # Mock data has no tokenizer, so the source model's tokenizer is kept.
        yield lambda: source.tokenizer
    elif kind not in ("megatron", "script"):
        yield partial(read_tokenizer, "byte", 256)
    elif (
        record or source.gave_weights or (kind == "script" and not arguments.get("tokenizer_type"))
    ):
        yield lambda: source.tokenizer


def _found(
    candidates: Iterator[Callable[[], HfTokenizer | None]], record: SetRecord | None
) -> HfTokenizer | None:
    """Return the first readable tokenizer that has the tokens that the data set was built with."""
    problems = []
    for read in candidates:
        try:
            tokenizer = read()
        except (ValueError, OSError) as error:
            problems.append(str(error))
            continue
        if tokenizer and (record is None or _made(tokenizer, record)):
            return tokenizer
        if tokenizer:
            problems.append(f"{tokenizer.name} has different tokens than the data was built with.")
    if problems:
        _warn(f"The model's tokenizer cannot be used, so give it with --tokenizer. {problems[0]}")
    return None


def _made(tokenizer: HfTokenizer, record: SetRecord) -> bool:
    return record.has_tokenizer(tokenizer.name, tokenizer.size, tokenizer.digest)


def _completed(tokenizer: HfTokenizer, source: _Source, ends: list[int]) -> HfTokenizer:
    """Add the roles of special tokens, such as BOS and EOS, to a tokenizer that lacks them.

    A tokenizer.json alone does not name these roles. They are taken from the Hugging Face model
    that the run is based on, or from the data set.
    """
    theirs = source.tokenizer
    if theirs and theirs.digest == tokenizer.digest and tokenizer.id_of("eos_token") is None:
        tokenizer = replace(
            tokenizer,
            settings=theirs.settings | tokenizer.settings,
            templates=tokenizer.templates or theirs.templates,
        )
    # As eos_token, an ordinary token would be cut out of every word that contains it.
    special = [end for end in ends if end in tokenizer.special]
    if (own := tokenizer.id_of("eos_token")) is not None:
        return replace(tokenizer, end=own)
    return replace(tokenizer, end=special[0]) if special else tokenizer


def _end_of_answer(prefix: str, tokenizer: HfTokenizer) -> int | None:
    """Return the special token that ends the first answer in a chat data set.

    It may differ from the tokenizer's EOS token if the data was built with another chat template.
    """
    with suppress(ValueError, OSError):
        if marks := open_marks(file := open_tokens(prefix)):
            length = int(file.lengths[0])
            both = zip(*(data.read(0, 0, length).tolist() for data in (file, marks)), strict=True)
            answer = takewhile(lambda pair: pair[1], dropwhile(lambda pair: not pair[1], both))
            # A line break may follow the special token.
            return next((id for id, _ in [*answer][:-3:-1] if id in tokenizer.special), None)
    return None


def _generation(
    tokenizer: HfTokenizer | None, source: _Source, ends: list[int], size: int
) -> dict[str, Any]:
    """Build the generation_config.json for an exported model.

    It keeps the entries of the original Hugging Face model that are still valid. `ends` are the ids
    that end a document or an answer in the training data, and are added to the EOS ids.
    """
    holds = partial(_holds, tokenizer, source, ends)
    ids = {
        key: _listed(value) for key, value in source.generation.items() if key.endswith("_token_id")
    }
    stale = [key for key, value in ids.items() if not all(map(holds, value))]
    # If an id is stale, drop the other settings too, because they may also name tokens.
    kept = ids.keys() - stale if stale else source.generation.keys()
    own = tokenizer.generation if tokenizer else {}
    found = own | {key: value for key, value in source.generation.items() if key in kept}
    ends = [*filter(holds, ids.get(EOS, ())), *_listed(own.get(EOS)), *ends]
    if tokenizer is not None:
        ends = ends or _listed(tokenizer.end)
        for key in (BOS, PAD):
            if found.get(key) is None:
                found[key] = tokenizer.id_of(key.removesuffix("_id"))
    ends = [value for value in dict.fromkeys(ends) if 0 <= value < size]
    found[EOS] = ends[0] if len(ends) == 1 else ends or None
    for key in (BOS, PAD):
        if not all(0 <= value < size for value in _listed(found.get(key))):
            found[key] = None
    return {
        key: value for key, value in found.items() if value is not None and key not in _OF_WRITER
    }


def _holds(tokenizer: HfTokenizer | None, source: _Source, ends: list[int], id: int) -> bool:
    """Return whether a token id of the base model means the same token in the trained model."""
    if tokenizer is not None and source.tokenizer is not None:
        return tokenizer.token(id) == source.tokenizer.token(id)
    # Without both tokenizers, the data tell whether they were made for the source.
    if source.gave_weights or not (tokenizer or ends):
        return True
    return not {*ends, tokenizer and tokenizer.end}.isdisjoint(_listed(source.generation.get(EOS)))


def _listed(ids: object) -> list[int]:
    """Return a list of ids, from a configuration value that is one id or a list of ids."""
    return [id for id in (ids if isinstance(ids, list) else [ids]) if isinstance(id, int)]


def _warn(text: str) -> None:
    print(f"WARNING: {text}", file=sys.stderr)
