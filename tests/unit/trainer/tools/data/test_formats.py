"""Files as people save them give the same tokens, or a message that says what they are."""

from __future__ import annotations

import base64
import gzip
import importlib
import json
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from data_sets import write_set

from everstep.trainer.tools.data.builder import encoding
from everstep.trainer.tools.data.builder.part import Rules, Texts, build_part, plan_parts
from everstep.trainer.tools.data.builder.tokenizers import open_tokenizer
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.formats import DECOMPRESSORS

TEXTS = ['né, "so"', "two\nlines"]
RECORDS = [{"id": 1, "text": text} for text in TEXTS]
LINES = "\n".join(json.dumps(each, ensure_ascii=False) for each in RECORDS)
TABLE = 'Text|id\n"né, ""so"""|1\n\n"two\nlines"|2\n'
FILES = {
    "a.jsonl": LINES,
    "joined.jsonl": LINES.replace("\n", "\n\ufeff"),
    "lines.txt": LINES,
    "array.json": json.dumps(RECORDS, ensure_ascii=False),
    "indented.json": "\n".join(json.dumps(each, indent=1) for each in RECORDS),
    "a.csv": TABLE.replace("|", ","),
    "excel.CSV": "sep=;\n" + TABLE.replace("|", ";"),
    "spaced.csv": 'id, text\n1, "né, ""so"""\n2, "two\nlines"',
    "a.tsv": TABLE.replace("|", "\t"),
}


def read(path: Path, kind: str | None = None) -> list[object]:
    rules = Rules("byte", "text", False, False, kind=kind)
    return list(filter(None, Texts(plan_parts([path])[0], rules)))


@pytest.mark.parametrize("codec", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("name", FILES)
def test_records_are_documents(tmp_path: Path, name: str, codec: str) -> None:
    path, packed = tmp_path / name, tmp_path / f"{name}.gz"
    path.write_text(FILES[name], codec, newline="\r" if name == "a.jsonl" else "\r\n")
    packed.write_bytes(gzip.compress(path.read_bytes()))
    assert read(path) == read(packed) == TEXTS
    assert read(path, "text") == [FILES[name]]


@pytest.mark.parametrize("decompressor", DECOMPRESSORS.values())
def test_compressed_text_with_a_byte_order_mark(tmp_path: Path, decompressor: str) -> None:
    path = tmp_path / "packed"
    path.write_bytes(importlib.import_module(decompressor).compress("né".encode("utf-8-sig")))
    assert read(path) == ["né"]
    path.write_bytes(path.read_bytes()[:-3])
    with pytest.raises(DataError, match="packed cannot be read"):
        read(path)


def test_parquet(tmp_path: Path) -> None:
    table = pytest.importorskip("pyarrow").Table.from_pylist(RECORDS)
    pytest.importorskip("pyarrow.parquet").write_table(table, tmp_path / "table")
    assert read(tmp_path / "table") == TEXTS


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"id,body\n1,a", r"header is \['id', 'body'\].*--key"),
        (b"id,text\n1,a, b", "line 2: the row has 3 cells"),
        (b'id,text\n1,"a\n2,b', "line 3: unexpected end"),
        (b"id,text\n1,n\xe9", "line 2: byte 0xe9 is not valid in UTF-8 text"),
        (b"PK\x03\x04", "office document"),
    ],
)
def test_a_table_is_not_guessed_at(tmp_path: Path, content: bytes, problem: str) -> None:
    (tmp_path / "a.csv").write_bytes(content)
    with pytest.raises(DataError, match=problem):
        read(tmp_path / "a.csv")


def test_tokens_are_no_text(tmp_path: Path) -> None:
    write_set(tmp_path / "set", [[0x4141] * 9])
    (tmp_path / "array").write_bytes(b"\x93NUMPY\x01\x00")
    for name in ("set.bin", "set.idx", "array"):
        with pytest.raises(DataError, match="part of a tokenized data set, is not text"):
            read(tmp_path / name)


def test_a_long_text_is_not_held_in_memory(tmp_path: Path) -> None:
    (tmp_path / "long").write_text("some words" * 10**6)
    (part,), rules = plan_parts([tmp_path / "long"]), Rules("byte", "text", True, False)
    tracemalloc.start()
    try:
        record = build_part(part, rules, open_tokenizer("byte"), tmp_path / "part", "")
        assert tracemalloc.get_traced_memory()[1] < 4 * 10**6
    finally:
        tracemalloc.stop()
    assert (record.documents, record.tokens) == (1, 10**7 + 1)


@pytest.fixture
def pairs(tmp_path: Path) -> str:
    """A tokenizer that puts something before a text, and has a token across the end of a word."""
    vocabulary = {token: id for id, token in enumerate(["^", "a", "é", " ", "a ", "</s>", "END"])}
    padding = {"strategy": {"Fixed": 9}, "pad_id": 0, "pad_type_id": 0, "pad_token": "^"}
    saved = {
        "version": "1.0",
        "model": {"type": "BPE", "vocab": vocabulary, "merges": [["a", " "]], "dropout": 0.99},
        "normalizer": {"type": "Prepend", "prepend": "^"},
        "truncation": {"max_length": 2, "strategy": "LongestFirst", "stride": 0},
        "padding": padding | {"direction": "Right"},
        "added_tokens": [],
    }
    (tmp_path / "tokenizer.json").write_text(json.dumps(saved, ensure_ascii=False), "utf-8-sig")
    return f"hf:{tmp_path}/tokenizer.json"


def test_settings_of_a_tokenizer_change_no_tokens(pairs: str) -> None:
    assert open_tokenizer(pairs).encode(["a éa"]) == [[0, 4, 2, 1]]


def test_pieces_have_the_tokens_of_the_whole(pairs: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encoding, "PIECE", 1000)
    tokenizer, texts = open_tokenizer(pairs), ["a", "a aa é " * 1000, "é"]
    found = [list(pieces) for pieces in encoding.encoded(texts, tokenizer)]
    assert len(found[1]) == 8
    assert [np.concatenate(pieces).tolist() for pieces in found] == tokenizer.encode(texts)


def test_the_end_is_chosen_or_the_tokenizers(tmp_path: Path, pairs: str) -> None:
    assert [open_tokenizer(pairs, end).end_of_document for end in (None, "END", "0")] == [5, 6, 0]
    assert open_tokenizer(pairs, "99").vocabulary == 100
    with pytest.raises(DataError, match="no such token"):
        open_tokenizer(pairs, "<eos>")
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": {"content": "END"}}')
    assert open_tokenizer(pairs).end_of_document == 6


@pytest.mark.parametrize(("ranks", "end"), [(100256, 100257), (128000, 128001), (199998, 199999)])
def test_the_ends_of_published_ranks(tmp_path: Path, ranks: int, end: int) -> None:
    lines = (b"%s %d" % (base64.b64encode(rank.to_bytes(3)), rank) for rank in range(ranks))
    (tmp_path / "ranks").write_bytes(b"\n".join(lines))
    tokenizer = open_tokenizer(f"tiktoken:{tmp_path}/ranks")
    assert (tokenizer.end_of_document, tokenizer.vocabulary) == (end, end + 1)


def test_quotes_in_a_table_without_quoting_join_no_rows(tmp_path: Path) -> None:
    path = tmp_path / "a.tsv"
    path.write_text('id\ttext\n1\t"Hello\n\ufeffid\ttext\n3\tsize 5"\n', "utf-8")
    with pytest.raises(DataError, match=r"whole rows.*plain-tsv"):
        read(path)
    assert read(path, "plain-tsv") == ['"Hello', 'size 5"']


def test_a_json_array_is_recognized_whatever_its_name(tmp_path: Path) -> None:
    (tmp_path / "a").write_text(FILES["array.json"])
    assert read(tmp_path / "a") == TEXTS
