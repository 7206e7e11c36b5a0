"""`everstep data build` gives the same files whatever happens to it, and names what it cannot
read."""

from __future__ import annotations

import base64
import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.tools.data.builder import data_set, part
from everstep.trainer.tools.data.builder.tokenizers import open_tokenizer
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.record import read_record
from everstep.trainer.tools.data.token_file import open_tokens

BUILD = """
import os
import signal
import sys
from pathlib import Path
from everstep.trainer.tools.data.builder import data_set, part

built, build_part = [], data_set.build_part


def build_one_part(*arguments):
    if built:
        signal.pause()
    built.append(build_part(*arguments))
    return built[-1]


# Processes of the build run this too. So however late it is killed, parts are missing.
if "IS_KILLED" in os.environ:
    data_set.build_part = build_one_part

if __name__ == "__main__":
    part.PART_BYTES = 1500
    rules = part.Rules("byte", "text", True, False)
    paths, prefix = [Path(name) for name in sys.argv[2:]], Path(sys.argv[1])
    advanced = lambda done, parts: print(done, parts, flush=True)
    data_set.build_set(paths, prefix, rules, 2, advanced)
"""
RULES = part.Rules("byte", "text", append_end=True, skip_broken=False)


def texts(folder: Path) -> list[Path]:
    """Three files of JSON lines, and one with a text."""
    paths = []
    for number in range(3):
        path = folder / f"{number}.jsonl"
        lines = (json.dumps({"text": f"{number} text {line} " * (line % 9)}) for line in range(90))
        path.write_text("\n".join(lines))
        paths.append(path)
    (folder / "one.txt").write_text("ein Text mit Ümlauten")
    return [*paths, folder / "one.txt"]


def content(prefix: Path) -> list[bytes]:
    return [Path(f"{prefix}{suffix}").read_bytes() for suffix in (".bin", ".idx", ".json")]


def test_five_kills_leave_no_trace(tmp_path: Path) -> None:
    paths = texts(tmp_path)
    data_set.build_set(paths, tmp_path / "calm", RULES, 1)
    script = tmp_path / "build.py"
    script.write_text(BUILD)
    command = [sys.executable, str(script), str(tmp_path / "killed"), *map(str, paths)]
    environment = dict(os.environ)
    known = 0
    for _ in range(5):
        killed = environment | {"IS_KILLED": "yes"}
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=killed) as run:
            assert run.stdout is not None
            done, parts = map(int, run.stdout.readline().split())
            assert known <= done < parts
            known = int(run.stdout.readline().split()[0])
            run.send_signal(signal.SIGKILL)
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=environment)
    assert content(tmp_path / "killed") == content(tmp_path / "calm")
    assert not (tmp_path / "killed.parts").exists()


def test_each_line_and_each_text_is_a_document(tmp_path: Path) -> None:
    paths = texts(tmp_path)
    built = data_set.build_set(paths, tmp_path / "set", RULES, 1)
    tokens = open_tokens(str(tmp_path / "set"))
    # Of nine lines one is empty.
    assert built.record.documents == len(tokens.lengths) == 3 * 80 + 1
    last = tokens.read(240, 0, int(tokens.lengths[240])).tolist()
    assert last == [*"ein Text mit Ümlauten".encode(), 256]
    assert read_record(str(tmp_path / "set")) == built.record


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ('{"text": "x",}', "line 3, column 14"),
        ('{"txet": "x"}', "line 3, column 1: the record has no key 'text'"),
        ("[1]", "line 3, column 1: the record is not a JSON object"),
    ],
)
def test_a_broken_line_is_named_or_left_out(tmp_path: Path, line: str, problem: str) -> None:
    path = tmp_path / "some.jsonl"
    path.write_text(f'{{"text": "a"}}\n\n{line}\n{{"text": "b"}}\n')
    command = ["data", "build", str(path), "--out", str(tmp_path / "set"), "--workers", "1"]
    refused = CliRunner().invoke(app, command)
    assert refused.exit_code == 2
    assert problem in refused.stderr
    assert "--skip-broken" in refused.stderr
    built = CliRunner().invoke(app, [*command, "--skip-broken"])
    assert built.exit_code == 0
    assert "2 documents, 2 tokens. Skipped 1 broken line." in built.stdout


def test_data_that_are_there_are_not_overwritten(tmp_path: Path) -> None:
    paths = texts(tmp_path)
    data_set.build_set(paths, tmp_path / "set", RULES, 1)
    with pytest.raises(DataError, match=r"set.bin already exists. Remove it"):
        data_set.build_set(paths, tmp_path / "set", RULES, 1)
    with pytest.raises(DataError, match=r"no-such\.txt does not exist"):
        data_set.build_set([tmp_path / "no-such.txt"], tmp_path / "other", RULES, 1)


def test_inspect_shows_a_document_as_text(tmp_path: Path) -> None:
    data_set.build_set(texts(tmp_path), tmp_path / "set", RULES, 1)
    shown = CliRunner().invoke(app, ["data", "inspect", str(tmp_path / "set"), "--document", "240"])
    assert shown.exit_code == 0
    assert "documents: 241, with" in shown.stdout
    assert "'ein Text mit Ümlauten'" in shown.stdout


def ranks_file(path: Path, joined: Sequence[bytes]) -> Path:
    tokens = [*(bytes([value]) for value in range(256)), *joined]
    lines = (f"{base64.b64encode(token).decode()} {rank}" for rank, token in enumerate(tokens))
    path.write_text("\n".join(lines))
    return path


def hugging_face_file(path: Path) -> Path:
    vocabulary = {"[UNK]": 0, "<|endoftext|>": 1, "good": 2, "day": 3}
    parts = {
        "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "[UNK]"},
        "pre_tokenizer": {"type": "Whitespace"},
        "added_tokens": [],
    }
    absent = dict.fromkeys(("truncation", "padding", "normalizer", "post_processor", "decoder"))
    path.write_text(json.dumps({"version": "1.0"} | absent | parts))
    return path


def test_tokenizers_come_from_files(tmp_path: Path) -> None:
    ranks = open_tokenizer(f"tiktoken:{ranks_file(tmp_path / 'x.tiktoken', [b'oo', b'goo'])}")
    assert ranks.encode(["goo d"]) == [[257, 32, 100]]
    assert (ranks.decode([257, 32, 100]), ranks.end_of_document, ranks.vocabulary) == (
        "goo d",
        258,
        259,
    )
    words = open_tokenizer(f"hf:{hugging_face_file(tmp_path / 'tokenizer.json')}")
    assert words.encode(["good day good"]) == [[2, 3, 2]]
    assert (words.decode([2, 3]), words.end_of_document, words.vocabulary) == ("good day", 1, 4)


@pytest.mark.parametrize("name", ["tiktoken:README.md", "hf:README.md", "hf:./no-such", "word"])
def test_what_is_no_tokenizer_is_refused(name: str) -> None:
    with pytest.raises(DataError, match=name.partition(":")[2] or "Use byte, tiktoken:FILE"):
        open_tokenizer(name)


def test_texts_are_never_overwritten(tmp_path: Path) -> None:
    """Not even where an earlier build of other texts was interrupted."""
    path = tmp_path / "web.json"
    path.write_text('{"text": "a"}\n{"text": }\n')
    with pytest.raises(DataError, match=r"web.json is an input file, and would be overwritten"):
        data_set.build_set([path], tmp_path / "web", RULES, 1)
    with pytest.raises(DataError, match="line 2, column"):
        data_set.build_set([path], tmp_path / "set", RULES, 1)
    assert (tmp_path / "set.parts").exists()
    (tmp_path / "set.bin").write_text("of somebody else")
    path.write_text('{"text": "a"}\n')
    with pytest.raises(DataError, match=r"set.bin already exists"):
        data_set.build_set([path], tmp_path / "set", RULES, 1)


def test_what_is_no_text_is_named_or_left_out(tmp_path: Path) -> None:
    (tmp_path / "some.png").write_bytes(b"\x89PNG")
    (tmp_path / "some.txt").write_text("words")
    paths = sorted(tmp_path.iterdir())
    with pytest.raises(DataError, match=r"some.png, line 1: byte 0x89 is not valid in UTF-8 text"):
        data_set.build_set(paths, tmp_path / "set", RULES, 1)
    built = data_set.build_set(paths, tmp_path / "set", replace(RULES, skip_broken=True), 1)
    assert (built.record.documents, built.broken) == (1, 1)


def test_odd_lines_of_json(tmp_path: Path) -> None:
    path = tmp_path / "odd.JSONL"
    lines = [r'{"text": "\ud800x"}', '{"text": ' + "9" * 5000 + "}", '{"text": "b"}']
    path.write_text("\n".join(lines))
    with pytest.raises(DataError, match="line 2, column 1: Exceeds the limit"):
        data_set.build_set([path], tmp_path / "set", RULES, 1)
    data_set.build_set([path], tmp_path / "set", replace(RULES, skip_broken=True), 1)
    tokens = open_tokens(str(tmp_path / "set"))
    assert [tokens.read(n, 0, int(k)).tolist() for n, k in enumerate(tokens.lengths)] == [
        [*b"?x", 256],
        [*b"b", 256],
    ]


@pytest.mark.parametrize(
    ("tokenizer", "flags"),
    [
        ("byte", "NullTokenizer --vocab-size 257"),
        ("hf:{}", "HuggingFaceTokenizer --tokenizer-model {}"),
        ("{}/tokenizer.json", "NullTokenizer --vocab-size 2"),
    ],
)
def test_a_build_ends_with_megatrons_flags(tmp_path: Path, tokenizer: str, flags: str) -> None:
    (tmp_path / "tokenizer.json").write_text(
        '{"model": {"type": "BPE", "vocab": {"a": 0, "b": 1}, "merges": []}}'
    )
    (tmp_path / "some.txt").write_text("ab")
    out = tmp_path / "my set"
    command = ["data", "build", f"{tmp_path}/some.txt", f"--out={out}", "--workers=1"]
    built = CliRunner().invoke(app, [*command, "--tokenizer", tokenizer.format(tmp_path)])
    assert built.output.endswith(f"--data-path '{out}' --tokenizer-type {flags.format(tmp_path)}\n")


@pytest.mark.parametrize("name", ["set.parts/0.jsonl", "set.parts/000000.json"])
def test_users_file_under_a_name_of_the_build_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("mine")
    with pytest.raises(DataError, match="another --out"):
        data_set.build_set(texts(tmp_path), tmp_path / "set", RULES, 1)
    assert (tmp_path / name).read_text() == "mine"
