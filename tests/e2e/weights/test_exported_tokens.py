"""An export's tokenizer gives the ids that were trained with, and names the right special ones."""

import base64
import json
from pathlib import Path

import pytest

from everstep.trainer.tools.data.builder.data_set import build_set
from everstep.trainer.tools.data.builder.part import Rules
from everstep.trainer.tools.data.builder.tokenizers import GPT2_WORDS, O200K_WORDS, WORDS
from everstep.trainer.tools.data.token_file import open_tokens
from everstep.trainer.tools.weights import tokenizer_json
from everstep.trainer.tools.weights.trained_tokens import tokens_of, tokens_of_pretrained
from tests import chat

tokenizers = pytest.importorskip("tokenizers")
tiktoken = pytest.importorskip("tiktoken")
transformers = pytest.importorskip("transformers")

TEXT = "The cat's 12345 mats,\r\n\n  don't they?\tÜber 猫 🙂 theCat  \n"
SOURCE = {
    "model_type": "llama", "num_hidden_layers": 1, "hidden_size": 8, "num_attention_heads": 2,
    "intermediate_size": 8, "vocab_size": 400, "rms_norm_eps": 1e-5,
    "bos_token_id": 256, "eos_token_id": 257, "pad_token_id": 258,
}  # fmt: skip
WORD_PIECES = b"th he at 12 34 123 the cat mat Ca 's 't".split()
RANKS = [bytes([n]) for n in range(256)] + [b"  ", b"\n\n", *WORD_PIECES, b" cat", "Ü".encode()]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def built(tokenizer, records=({"text": TEXT},), append_end=True, **rules):
    """The ids of the first document."""
    file = chat.write_lines(Path("texts.jsonl"), records)
    build_set([file], Path("data"), Rules(tokenizer, "text", append_end, False, **rules), 1)
    data = open_tokens("data")
    return data.read(0, 0, int(data.lengths[0])).tolist()


def exported(**arguments):
    """The tokens of a job with these arguments, and its tokenizer as transformers loads it."""
    return loaded_too(tokens_of({"data_path": ["data"], **arguments}, 400, 8, None))


def imported(name=None):
    return loaded_too(tokens_of_pretrained("base", SOURCE, 400, 8, name))


def loaded_too(tokens):
    if tokens.tokenizer is None:
        return tokens, None
    (out := Path("out")).mkdir(exist_ok=True)
    tokens.tokenizer.write(out)
    (out / "config.json").write_text(json.dumps(SOURCE | tokens.ids))
    return tokens, transformers.AutoTokenizer.from_pretrained(out)


def source(**generation):
    """A model whose tokenizer begins each text with a token, as saved by transformers 5."""
    name = chat.write_tokenizer(
        base := Path("base"), special=(chat.START, chat.END, "<pad>", "<e>")
    )
    own = tokenizers.Tokenizer.from_file("base/tokenizer.json")
    own.post_processor = tokenizers.processors.TemplateProcessing(
        f"{chat.START} $A", special_tokens=[(chat.START, 256)]
    )
    own.enable_truncation(4)
    own.save("base/tokenizer.json")
    settings = json.loads((file := base / "tokenizer_config.json").read_text())
    settings |= {"tokenizer_class": "TokenizersBackend", "extra_special_tokens": ["<e>"]}
    file.write_text(json.dumps(settings))
    (base / "config.json").write_text(json.dumps(SOURCE))
    (base / "generation_config.json").write_text(json.dumps(generation))
    return name


def ranks_file():
    lines = (f"{base64.b64encode(each).decode()} {n}\n" for n, each in enumerate(RANKS))
    Path("ranks").write_text("".join(lines))
    return "tiktoken:ranks"


def bare_file():
    made = tokenizers.Tokenizer(tokenizers.models.BPE())
    made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=True)
    alphabet = tokenizers.pre_tokenizers.ByteLevel.alphabet()
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=280, special_tokens=["<|endoftext|>"], initial_alphabet=alphabet
    )
    made.train_from_iterator([TEXT], trainer)
    made.save("tokenizer.json")
    made.model.save(".")
    return "hf:tokenizer.json"


@pytest.mark.parametrize("make", [lambda: "byte", ranks_file, bare_file, source])
def test_transformers_gives_the_ids_of_the_data_and_knows_their_end(make):
    *ids, end = built(make())
    tokens, loaded = exported()
    assert dict(loaded(TEXT)) == {"input_ids": ids, "attention_mask": [1] * len(ids)}
    assert tokens.ids["eos_token_id"] == loaded.eos_token_id == end
    settings = json.loads(Path("out/tokenizer_config.json").read_text())
    # What transformers 4 needs.
    assert settings["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert settings["add_prefix_space"] == (make is bare_file)
    assert "extra_special_tokens" not in settings


@pytest.mark.parametrize("words", [WORDS, GPT2_WORDS, O200K_WORDS])
def test_ranks_split_text_as_tiktoken_does(words):
    ranks, special = {each: n for n, each in enumerate(RANKS)}, {"<end>": 300}
    theirs = tiktoken.Encoding("", pat_str=words, mergeable_ranks=ranks, special_tokens=special)
    ours = tokenizers.Tokenizer.from_str(json.dumps(tokenizer_json.of_ranks(ranks, words, special)))
    ids = theirs.encode(f"{TEXT}<end>", allowed_special="all")
    assert ours.encode(f"{TEXT}<end>").ids == ids
    assert ours.decode(ids) == TEXT


def test_an_import_keeps_the_tokens_of_its_source():
    source(eos_token_id=[259, 257], temperature=0.6)
    Path("bare.json").write_bytes(Path("base/tokenizer.json").read_bytes())
    for name in (None, "hf:bare.json"):
        tokens, loaded = imported(name)
        assert (loaded.eos_token, loaded.chat_template) == (chat.END, chat.TEMPLATE)
        assert "<e>" in loaded.all_special_tokens
        wanted = {"bos_token_id": 256, "eos_token_id": [259, 257], "pad_token_id": 258}
        assert (tokens.ids, tokens.generation) == (wanted, wanted | {"temperature": 0.6})


def test_a_tuned_model_keeps_its_start_token_and_adds_the_end_of_its_data():
    *ids, end = built(source(eos_token_id=[259, 257]), end="<pad>")
    tokens, loaded = exported(pretrained_checkpoint="start")
    assert (loaded(TEXT).input_ids, tokens.ends) == ([256, *ids], [259, 257, end])


@pytest.mark.parametrize(("before", "after"), [(4, 8), (16, 16)])
def test_the_tokenizer_does_not_truncate_below_the_trained_length(before, after):
    built(source())
    settings = json.loads((file := Path("base/tokenizer_config.json")).read_text())
    file.write_text(json.dumps(settings | {"model_max_length": before}))
    assert exported()[1].model_max_length == after


def test_no_id_of_the_source_survives_an_import_with_another_tokenizer():
    source(eos_token_id=[259, 257], suppress_tokens=[7])
    tokens, loaded = imported(bare_file())
    assert tokens.generation == {"eos_token_id": loaded.convert_tokens_to_ids("<|endoftext|>")}


def test_generation_stops_where_the_answers_of_chat_data_end():
    Path("own.jinja").write_text(template := chat.MARKING.replace("eos_token", "'<e>'"))
    built(source(), [chat.conversation("Hi", "Ahoy")], False, template_file="own.jinja")
    tokens, loaded = exported()
    assert (tokens.ends, loaded.chat_template) == ([259, 257], template)


def test_a_tokenizer_that_changed_since_the_data_were_built_is_not_exported(capsys):
    end = built(bare_file())[-1]
    other = source()
    Path("tokenizer.json").write_bytes(Path("base/tokenizer.json").read_bytes())
    tokens, loaded = exported()
    assert (loaded, tokens.ends) == (None, [end])
    assert "give it with --tokenizer" in capsys.readouterr().err
    with pytest.raises(ValueError, match="needs 260 ids, but the model has 258"):
        tokens_of({"data_path": ["data"]}, 258, 8, other)


@pytest.mark.parametrize("pattern", ["v1", "v2"])
def test_megatrons_tiktokenizer_is_converted(pattern):
    from megatron.core.tokenizers.text.libraries.tiktoken_tokenizer import TikTokenTokenizer

    entries = [
        {"rank": n, "token_bytes": base64.b64encode(each).decode(), "token_str": ""}
        for n, each in enumerate(RANKS)
    ]
    Path("ranks.json").write_text(json.dumps(entries))
    theirs = TikTokenTokenizer("ranks.json", num_special_tokens=10, pattern=pattern, vocab_size=281)
    tokens, loaded = exported(
        tokenizer_type="TikTokenizer",
        tokenizer_model="ranks.json",
        vocab_size=281,
        tiktoken_num_special_tokens=10,
        tiktoken_pattern=pattern,
    )
    assert loaded(TEXT).input_ids == theirs.text_to_ids(TEXT)
    assert (tokens.ends, tokens.ids["bos_token_id"]) == ([theirs.eod], theirs.bos_id)


def test_megatrons_other_tokenizers(capsys):
    bare_file()
    theirs = transformers.GPT2Tokenizer(vocab="vocab.json", merges="merges.txt")
    tokens, loaded = exported(vocab_file="vocab.json", merge_file="merges.txt")
    assert (loaded(TEXT).input_ids, tokens.ends) == (theirs(TEXT).input_ids, [theirs.eos_token_id])

    source()
    tokens, loaded = exported(
        tokenizer_type="HuggingFaceTokenizer", tokenizer_model="base", special_tokens=["<new>"]
    )
    assert (loaded("<new>").input_ids, tokens.ends) == ([256, 260], [257])

    tokens, loaded = exported(tokenizer_type="NullTokenizer", null_tokenizer_eod_id=9)
    assert (loaded, tokens.ends) == (None, [9])
    assert exported(tokenizer_type="BertWordPieceCase")[1] is None
    assert "cannot convert Megatron's BertWordPieceCase" in capsys.readouterr().err
