"""Converts any supported tokenizer to files that both transformers 4.57 and 5 can load."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from everstep.elastic.config.limits import MAX_INDEX_BYTES, read_json, read_limited
from everstep.trainer.tools.data.builder.tokenizers import (
    END_OF_TEXT,
    Ranks,
    hf_file,
    open_tokenizer,
    tokenizer_name,
)
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.hub import optional_file
from everstep.trainer.tools.weights import tokenizer_json

GENERIC_CLASS: Final = "PreTrainedTokenizerFast"
"""The tokenizer class that follows tokenizer.json in both versions of transformers. In version 5 a
model's own class splits text its own way, and version 4 lacks the generic class of version 5."""
TEMPLATE: Final = "chat_template.jinja"
_KEPT: Final = (
    *("added_tokens_decoder", "chat_template", "model_max_length"),
    *("padding_side", "truncation_side", "response_schema"),
)
"""The keys of tokenizer_config.json that are kept in addition to the special tokens. The other keys
are specific to the tokenizer's class."""


@dataclass(frozen=True, slots=True)
class HfTokenizer:
    """A tokenizer in Hugging Face's format, with the configuration files that it came with."""

    name: str
    content: dict[str, Any]
    """The content of tokenizer.json."""
    ids: Mapping[str, int]
    end: int | None
    """The tokenizer's own end-of-document id."""
    digest: str | None = None
    """The result of `Tokenizer.vocabulary_digest`, if it is known."""
    settings: dict[str, Any] = field(default_factory=dict)
    """The content of tokenizer_config.json."""
    templates: dict[str, str] = field(default_factory=dict)
    """The chat templates, by file name."""
    generation: dict[str, Any] = field(default_factory=dict)
    """The content of generation_config.json."""

    @property
    def size(self) -> int:
        """The vocabulary size, which is the largest id plus one."""
        return max(self.ids.values()) + 1

    @property
    def special(self) -> dict[int, str]:
        """The special tokens, by their ids."""
        added = self.content.get("added_tokens") or ()
        return {self.ids[token["content"]]: token["content"] for token in added if token["special"]}

    def token(self, id: int | None) -> str | None:
        """Return the token with this id, if there is one."""
        return next((token for token, own in self.ids.items() if own == id), None)

    def id_of(self, role: str) -> int | None:
        """Return the id of a special token such as ``bos_token``, if the settings name one."""
        return self.ids.get(_text(self.settings.get(role)) or "")

    def with_template(self, template: str) -> HfTokenizer:
        """Return a copy of the tokenizer with `template` as its only chat template."""
        settings = {key: value for key, value in self.settings.items() if key != "chat_template"}
        return replace(self, settings=settings, templates={TEMPLATE: template})

    def without_framing(self) -> HfTokenizer:
        """Return a copy of the tokenizer that adds no token before or after a text."""
        own = self.content.get("post_processor") or {}
        kept = [step for step in own.get("processors", [own]) if step.get("type") == "ByteLevel"]
        content = self.content | {"post_processor": kept[0] if kept else None}
        return replace(self, content=content, settings=self.settings | {"add_bos_token": False})

    def write(self, out: Path) -> None:
        """Write the tokenizer's files into the directory `out`."""
        named = self._named()
        prefix = (self.content.get("pre_tokenizer") or {}).get("add_prefix_space")
        settings = {key: self.settings[key] for key in _KEPT if key in self.settings} | {
            **named,
            "tokenizer_class": GENERIC_CLASS,
            # transformers 4 overwrites the value in tokenizer.json with this one.
            "add_prefix_space": bool(prefix),
            "clean_up_tokenization_spaces": False,
            # transformers 4 would add token_type_ids, which `generate` refuses.
            "model_input_names": ["input_ids", "attention_mask"],
        }
        usual = {"bos", "eos", "unk", "sep", "pad", "cls", "mask"}
        # Templates may use these by name, and transformers 4 knows them only from this key.
        settings["extra_special_tokens"] = {
            key: settings.pop(key)
            for key in [*named]
            if key.endswith("_token") and key.removesuffix("_token") not in usual
        }
        if not settings["extra_special_tokens"]:
            del settings["extra_special_tokens"]
        texts = self.templates | {
            "tokenizer.json": json.dumps(self._framed(), ensure_ascii=False),
            "tokenizer_config.json": json.dumps(settings, indent=2),
            "special_tokens_map.json": json.dumps(
                {key: token for key, token in named.items() if key in settings}, indent=2
            ),
        }
        for name, text in texts.items():
            (out / name).parent.mkdir(exist_ok=True)
            (out / name).write_text(text, encoding="utf-8")

    def _named(self) -> dict[str, Any]:
        """Return the special tokens by role, such as ``bos_token``.

        Tokens that are not in the vocabulary are omitted, because they would get new ids.
        """
        extra = self.settings.get("extra_special_tokens") or []
        roles = self.settings | (extra if isinstance(extra, dict) else {})
        named: dict[str, Any] = {
            role: _text(token)
            for role, token in roles.items()
            if role.endswith("_token") and _text(token) in self.ids
        }
        if end := self.token(self.end):
            named.setdefault("eos_token", end)
        # transformers 5 saves this list under a key where transformers 4 needs a mapping.
        listed = [*(self.settings.get("additional_special_tokens") or ())]
        listed += extra if isinstance(extra, list) else []
        if additional := [text for text in dict.fromkeys(map(_text, listed)) if text in self.ids]:
            named["additional_special_tokens"] = additional
        return named

    def _framed(self) -> dict[str, Any]:
        """Return tokenizer.json with the BOS token that the model's own tokenizer class would
        add."""
        own = self.content.get("post_processor") or {}
        bos = self.id_of("bos_token")
        is_bare = own.get("type", "ByteLevel") == "ByteLevel"
        if bos is None or not is_bare or not self.settings.get("add_bos_token"):
            return self.content
        token = _text(self.settings["bos_token"])
        first, second = (
            [{"SpecialToken": {"id": token, "type_id": n}}, {"Sequence": {"id": id, "type_id": n}}]
            for n, id in enumerate("AB")
        )
        framing = {"type": "TemplateProcessing", "single": first, "pair": first + second}
        tokens = {token: {"id": token, "ids": [bos], "tokens": [token]}}
        return self.content | {"post_processor": framing | {"special_tokens": tokens}}


def read_tokenizer(name: str, most_ids: int | None = None) -> HfTokenizer:
    """Read the tokenizer that `open_tokenizer` opens, in Hugging Face's format. Raises DataError.

    The byte tokenizer gets an end-of-document token only if a model with `most_ids` ids has space
    for it.
    """
    opened = open_tokenizer(name := tokenizer_name(name))
    end = opened.end_of_document
    digest = opened.vocabulary_digest()
    if isinstance(opened, Ranks):
        content = tokenizer_json.of_ranks(opened.ranks, opened.words, opened.named)
        return HfTokenizer(name, content, content["model"]["vocab"], end, digest)
    if name == "byte":
        special = {END_OF_TEXT: 256} if most_ids != 256 else {}
        content = tokenizer_json.of_ranks({bytes([n]): n for n in range(256)}, None, special)
        return HfTokenizer(
            name, content, content["model"]["vocab"], special.get(END_OF_TEXT), digest
        )
    place = name.removeprefix("hf:")
    # As in `data build`, ignore saved settings that would truncate, pad or apply BPE dropout.
    content = read_object(file := hf_file(place)) | {"truncation": None, "padding": None}
    if "dropout" in content["model"]:
        content["model"]["dropout"] = None
    tokens, settings, generation = (
        read_object(optional_file(place, f"{stem}.json"))
        for stem in ("special_tokens_map", "tokenizer_config", "generation_config")
    )
    files = {TEMPLATE: optional_file(place, TEMPLATE)}
    for path in file.parent.glob("additional_chat_templates/*.jinja"):
        files[str(path.relative_to(file.parent))] = path
    templates = {key: read_limited(path).decode("utf-8-sig") for key, path in files.items() if path}
    return HfTokenizer(
        name, content, opened.named, end, digest, tokens | settings, templates, generation
    )


def read_object(path: Path | None, most_bytes: int = MAX_INDEX_BYTES) -> dict[str, Any]:
    """Read the JSON object in a file, or return {} for None. Raises ValueError or OSError."""
    if not isinstance(found := read_json(path, most_bytes) if path else {}, dict):
        raise DataError(f"{path} does not contain a JSON object. Download it again.")
    return found


def _text(token: object) -> str | None:
    """Return the text of a token in tokenizer_config.json, which is a string or an object."""
    text = token.get("content") if isinstance(token, dict) else token
    return text if isinstance(text, str) else None
