"""Determines the tokenizer that a model was trained with, and its BOS, EOS and padding ids.

The data set is consulted first, because `everstep data build` records its tokenizer and its
end-of-document id. Next are the arguments of the Megatron script. A Hugging Face model that is
imported brings its own.

If a model was trained from scratch on the output of `everstep data build`, its tokenizer adds no
BOS token, because the data had none.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import Any, Final

from everstep.trainer.tools.data.hub import optional_file
from everstep.trainer.tools.data.marks import open_marks
from everstep.trainer.tools.data.record import SetRecord, read_record
from everstep.trainer.tools.data.token_file import open_tokens
from everstep.trainer.tools.weights import megatron_tokenizer
from everstep.trainer.tools.weights.hf_tokenizer import HfTokenizer, read_object, read_tokenizer
from everstep.trainer.tools.weights.megatron_tokenizer import Arguments

BOS = "bos_token_id"
EOS = "eos_token_id"
PAD = "pad_token_id"
_OF_WRITER: Final = ("_from_model_config", "transformers_version")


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


def tokens_of(arguments: Arguments, size: int, length: int, name: str | None) -> Tokens:
    """Return the tokenizer and the special token ids of a model with `size` ids.

    `length` is the model's context length. `name` overrides the tokenizer of the data and the
    script. Raises ValueError or OSError.
    """
    prefixes = megatron_tokenizer.data_prefixes(arguments)
    records = {prefix: record for prefix in prefixes if (record := read_record(prefix))}
    record = next(iter(records.values()), None)
    if name:
        tokenizer: HfTokenizer | None = _given(name, size, record)
    else:
        of_data = [partial(read_tokenizer, record.tokenizer, size)] if record else []
        tokenizer = _found([*of_data, partial(megatron_tokenizer.tokenizer_of, arguments)], record)
    ends = _listed([entry.end_of_document for entry in records.values()])
    if (end := arguments.get("null_tokenizer_eod_id")) is not None:
        ends.append(int(end))
    if tokenizer is None:
        return Tokens(None, _generation(None, {}, ends, size))
    chats = [prefix for prefix, entry in records.items() if entry.marked_tokens is not None]
    ends += _listed([_end_of_answer(prefix, tokenizer) for prefix in chats])
    tokenizer = _fitted(tokenizer, ends, size, length)
    # Megatron's preprocessing ends each document with the tokenizer's own end-of-document token.
    if chats or (not ends and arguments.get("tokenizer_type")):
        ends += _listed(tokenizer.end)
    templates = [
        arguments.get("chat_template"),
        *(entry.chat_template for entry in records.values()),
    ]
    if template := next(filter(None, reversed(templates)), None):
        tokenizer = tokenizer.with_template(template)
    # `data build` puts nothing before a text, so a new model has never seen a start token there.
    if records and not (arguments.get("finetune") or arguments.get("pretrained_checkpoint")):
        tokenizer = tokenizer.without_framing()
    return Tokens(tokenizer, _generation(tokenizer, {}, ends, size))


def tokens_of_pretrained(
    model: str, config: Mapping[str, Any], size: int, length: int, name: str | None
) -> Tokens:
    """Return the tokens of the Hugging Face `model` with the config.json `config`, as `tokens_of`.

    A tokenizer that is given by `name` keeps those of the model's ids that mean the same in it.
    """
    generation = _generation_of(model, config)
    if not name:
        tokenizer = _found([partial(read_tokenizer, f"hf:{model}")], None)
    else:
        tokenizer = read_tokenizer(name, size)
        own = None
        with suppress(ValueError, OSError):
            own = read_tokenizer(f"hf:{model}")
        if own is None or own.digest != tokenizer.digest:
            _check_size(tokenizer, size)
        elif tokenizer.id_of("eos_token") is None:
            # A tokenizer.json alone does not name the roles of its special tokens.
            settings = own.settings | tokenizer.settings
            templates = tokenizer.templates or own.templates
            tokenizer = replace(tokenizer, settings=settings, templates=templates)
        if own is not None:
            generation = _still_valid(generation, own, tokenizer)
    if tokenizer is None:
        return Tokens(None, {})
    tokenizer = _fitted(tokenizer, [], size, length)
    return Tokens(tokenizer, _generation(tokenizer, generation, _listed(tokenizer.end), size))


def _generation_of(model: str, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a model's generation_config.json, with the token ids of its config.json added."""
    generation = {}
    with suppress(ValueError, OSError):
        generation = read_object(optional_file(model, "generation_config.json"))
    sections = (generation, config, config.get("text_config") or {})
    ids = {
        k: v for part in sections[::-1] for k, v in part.items() if k in (BOS, PAD) and _listed(v)
    }
    return generation | ids | {EOS: [id for part in sections for id in _listed(part.get(EOS))]}


def _still_valid(generation: dict[str, Any], old: HfTokenizer, new: HfTokenizer) -> dict[str, Any]:
    """Return the entries of a generation_config.json that hold for another tokenizer."""

    def holds(id: int) -> bool:
        return old.token(id) == new.token(id)

    ids = {key: _listed(value) for key, value in generation.items() if key.endswith("_token_id")}
    valid = {key: generation[key] for key in ids if all(map(holds, ids[key]))}
    if len(valid) == len(ids):
        return generation
    # The other settings are dropped too, because they may also name tokens.
    return valid | {EOS: [*filter(holds, ids[EOS])]}


def _given(name: str, size: int, record: SetRecord | None) -> HfTokenizer:
    tokenizer = read_tokenizer(name, size)
    if record is not None and _made(tokenizer, record):
        return tokenizer
    _check_size(tokenizer, size)
    if record is not None:
        _warn(
            f"{name} has different tokens than {record.tokenizer}, with which the data was built."
        )
    return tokenizer


def _check_size(tokenizer: HfTokenizer, size: int) -> None:
    if tokenizer.size > size:
        raise ValueError(
            f"The tokenizer needs {tokenizer.size} ids, but the model has {size}. Give the "
            "tokenizer of the training data with --tokenizer."
        )


def _found(
    candidates: Iterable[Callable[[], HfTokenizer | None]], record: SetRecord | None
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


def _fitted(tokenizer: HfTokenizer, ends: list[int], size: int, length: int) -> HfTokenizer:
    """Fit a tokenizer to a model with `size` ids and the context `length`.

    If the tokenizer names no EOS token, it gets the first special one among `ends`.
    """
    if tokenizer.size > size:
        _warn(
            f"{tokenizer.name} has {tokenizer.size} ids, but the model has only the first {size}."
        )
    # transformers truncates to this length, which a longer context has outgrown.
    most = tokenizer.settings.get("model_max_length")
    if isinstance(most, int) and most < length:
        tokenizer = replace(tokenizer, settings=tokenizer.settings | {"model_max_length": length})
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
    tokenizer: HfTokenizer | None, imported: dict[str, Any], ends: list[int], size: int
) -> dict[str, Any]:
    """Build the generation_config.json for an exported model.

    `imported` has the entries of a Hugging Face model that is imported. `ends` are the ids that end
    a document or an answer in the training data, and are added to the EOS ids.
    """
    own = tokenizer.generation if tokenizer else {}
    found = own | imported
    ends = [*_listed(imported.get(EOS)), *_listed(own.get(EOS)), *ends]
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


def _listed(ids: object) -> list[int]:
    """Return a list of ids, from a configuration value that is one id or a list of ids."""
    return [id for id in (ids if isinstance(ids, list) else [ids]) if isinstance(id, int)]


def _warn(text: str) -> None:
    print(f"WARNING: {text}", file=sys.stderr)
