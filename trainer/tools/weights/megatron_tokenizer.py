"""Finds the tokenizer and the data sets that the arguments of a Megatron script name."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from everstep.elastic.config.limits import MAX_INDEX_BYTES, read_json, read_limited
from everstep.elastic.config.paths import located
from everstep.trainer.tools.data.builder.tokenizers import END_OF_TEXT, O200K_WORDS, WORDS
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.weights import tokenizer_json
from everstep.trainer.tools.weights.hf_tokenizer import HfTokenizer, read_object, read_tokenizer

Arguments = Mapping[str, Any]
"""A Megatron script's arguments, by their names in Megatron's parser."""

_SPECIAL: Final = ("tokenizer_special_tokens", "special_tokens", "tiktoken_special_tokens")
"""The names that different Megatron versions give the argument for special tokens."""
_DATA: Final = ("data_path", "train_data_path")
_SENTENCEPIECE: Final = ("Llama2Tokenizer", "SentencePieceTokenizer", "GPTSentencePieceTokenizer")
_TIKTOKEN_SPECIAL: Final = ("<unk>", "<s>", "</s>", "<mask>", "<pad>", "<cls>", "<sep>")
_TIKTOKEN_WORDS: Final = {
    "v1": WORDS.partition("ve|re)|")[2].replace("{1,3}", ""),
    "v2": O200K_WORDS.replace("(?i:'s|'t|'re|'ve|'m|'ll|'d)?", "").replace("{1,3}", ""),
}
"""The pre-tokenization pattern for each --tiktoken-pattern. Megatron splits text as OpenAI does,
but into single digits and without a rule for contractions."""


def of_hf_tokenizer(name: str) -> Arguments:
    """Return the arguments that name a Hugging Face tokenizer."""
    return {"tokenizer_type": "HuggingFaceTokenizer", "tokenizer_model": name}


def data_prefixes(arguments: Arguments) -> list[str]:
    """Return the items of Megatron's training data arguments: path prefixes and blend weights."""
    lists = (words for name in _DATA if isinstance(words := arguments.get(name), list))
    return [str(word) for words in lists for word in words]


def tokenizer_of(arguments: Arguments) -> HfTokenizer | None:
    """Read the tokenizer that Megatron's arguments name. Raises ValueError or OSError.

    Returns None if they name no tokenizer, or a null tokenizer.
    """
    # pretrain_gpt.py has this default.
    kind = arguments.get("tokenizer_type") or (arguments.get("merge_file") and "GPT2BPETokenizer")
    if not kind or kind.startswith("Null"):
        return None
    model = str(arguments.get("tokenizer_model"))
    special: list[str] = next(filter(None, map(arguments.get, _SPECIAL)), [])
    if kind == "TikTokenizer":
        return _tiktoken(model, special or _TIKTOKEN_SPECIAL, arguments)
    if kind in ("HuggingFaceTokenizer", "SFTTokenizer"):
        return _with_special(read_tokenizer(f"hf:{model}"), special)
    if kind == "GPT2BPETokenizer":
        return _with_special(_gpt2(arguments), special)
    # Hugging Face model directories have both forms of one tokenizer, under these names.
    file = located(model)
    is_pair = file.name == "tokenizer.model" and file.with_suffix(".json").exists()
    if kind in _SENTENCEPIECE and is_pair and not special:
        return read_tokenizer(f"hf:{file.with_suffix('.json')}")
    raise DataError(f"everstep cannot convert Megatron's {kind} to a tokenizer.json.")


def _gpt2(arguments: Arguments) -> HfTokenizer:
    if not (arguments.get("vocab_file") and arguments.get("merge_file")):
        return read_tokenizer("hf:openai-community/gpt2")
    ids = read_object(located(arguments["vocab_file"]))
    lines = read_limited(located(arguments["merge_file"]), MAX_INDEX_BYTES).decode().splitlines()
    end = ids.get(END_OF_TEXT, len(ids))
    content = tokenizer_json.of_merges(ids, lines, {END_OF_TEXT: end})
    roles = dict.fromkeys(("bos_token", "eos_token", "unk_token"), END_OF_TEXT)
    return HfTokenizer(
        arguments["vocab_file"], content, content["model"]["vocab"], end, None, roles
    )


def _tiktoken(file: str, special: Sequence[str], arguments: Arguments) -> HfTokenizer:
    """Convert Megatron's TikTokenizer, which has special tokens first and stops at --vocab-size."""
    reserved = int(arguments.get("tiktoken_num_special_tokens") or 1000)
    size = int(arguments.get("vocab_size") or 2**17)
    names = [*special, *(f"<SPECIAL_{id}>" for id in range(len(special), reserved))]
    try:
        entries = read_json(located(file), MAX_INDEX_BYTES)[: size - reserved]
        ranks = {
            base64.b64decode(entry["token_bytes"]): entry["rank"] + reserved for entry in entries
        }
        words = _TIKTOKEN_WORDS[arguments.get("tiktoken_pattern") or "v2"]
    except (LookupError, TypeError) as error:
        raise DataError(f"{file} is not a TikTokenizer vocabulary ({error!r}).") from None
    content = tokenizer_json.of_ranks(ranks, words, {name: id for id, name in enumerate(names)})
    roles = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>", "pad_token": "<pad>"}
    return HfTokenizer(file, content, content["model"]["vocab"], names.index("</s>"), None, roles)


def _with_special(tokenizer: HfTokenizer, special: Sequence[str]) -> HfTokenizer:
    """Add special tokens to a tokenizer. As in Megatron, new tokens get the next free ids."""
    if not special:
        return tokenizer
    new = [token for token in dict.fromkeys(special) if token not in tokenizer.ids]
    ids = {**tokenizer.ids, **{token: id for id, token in enumerate(new, tokenizer.size)}}
    added = tokenizer.content.get("added_tokens") or []
    known = {entry["content"] for entry in added}
    more = tokenizer_json.added_tokens(
        (t, ids[t]) for t in dict.fromkeys(special) if t not in known
    )
    settings = {k: v for k, v in tokenizer.settings.items() if k != "added_tokens_decoder"}
    return replace(
        tokenizer,
        content=tokenizer.content | {"added_tokens": added + more},
        ids=ids,
        settings=settings | {"additional_special_tokens": [*special]},
    )
