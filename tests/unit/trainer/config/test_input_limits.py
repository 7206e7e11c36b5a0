"""Input beyond a limit is refused in one line, and input within the limits is read as before."""

from __future__ import annotations

import csv
import json
import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import yaml
from builders import DEMO
from hypothesis import given, settings
from hypothesis import strategies as st
from typer.testing import CliRunner

from everstep.elastic.config import limits, yaml_file
from everstep.elastic.config.device_rules import RulesRefused, load_rules
from everstep.elastic.config.limits import LimitExceeded, parse_json, read_limited
from everstep.elastic.config.yaml_file import YamlTooLarge, parse_yaml, read_yaml
from everstep.elastic.faults.faults_file import load_faults
from everstep.elastic.faults.schema import FaultsError
from everstep.trainer.cli.main import app
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.tools.data.builder import readers
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.formats import source_of

PROPERTY = settings(derandomize=True, max_examples=60)
DEEP = "[" * 50_000 + "]" * 50_000


def tenfold(first: str, form: str, times: int = 9) -> str:
    """A list in which each entry has ten aliases of the one before."""
    entries = (f"&a{n + 1} " + form % ",".join([f"*a{n}"] * 10) for n in range(times))
    return f"[&a0 {first}, {', '.join(entries)}]"


ABSURD_YAML = {
    "aliases": (tenfold("[1]", "[%s]"), "250,000 values"),
    "merge keys": (tenfold("{a: 1}", "{<<: [%s]}"), "250,000 values"),
    "aliases of a long text": (tenfold("x" * 10_000, "[%s]", times=3), "8 MiB"),
    "self-reference": ("&all {a: *all}", "alias is inside"),
    "merge of itself": ("&all {<<: *all}", "alias is inside"),
    "nesting": (DEEP, "100 levels"),
    "nesting by aliases": (
        "[&a0 1, " + ", ".join(f"&a{n + 1} [*a{n}]" for n in range(200)) + "]",
        "100 levels",
    ),
}


def refusal(*args: object) -> str:
    """The one line with which a command ends."""
    ended = CliRunner().invoke(app, [str(each) for each in args])
    assert ended.exit_code == 2, ended.output
    (line,) = ended.stderr.splitlines()
    assert len(line) < 400
    return line


def gigabyte(path: Path) -> Path:
    path.touch()
    os.truncate(path, 1 << 30)
    return path


@pytest.mark.parametrize("name", ABSURD_YAML)
def test_yaml_that_expands_is_refused_wherever_it_is_given(tmp_path: Path, name: str) -> None:
    text, limit = ABSURD_YAML[name]
    (path := tmp_path / "absurd.yaml").write_text(text)
    assert limit in (line := refusal("plan", path)) and f"{path}, line 1" in line
    assert limit in refusal("run", DEMO, "--faults", path, "--run-dir", tmp_path / "run")
    assert limit in refusal("plan", DEMO, "--set", f"data.leave_out={text}")
    with pytest.raises(RulesRefused, match=limit):
        load_rules(str(path))


def test_huge_scripts_traces_reports_and_lists_of_nodes_are_refused(tmp_path: Path) -> None:
    said = f"{(huge := gigabyte(tmp_path / 'huge'))} is larger than the limit"
    assert said in refusal("simulate", DEMO, "--failures", huge, "--trace-nodes", 40)
    assert said in refusal("simulate", DEMO, "--calibrate", huge)
    assert said in refusal("health", "bad-nodes", "--file", huge)
    assert said in refusal("health", "forget", "node0", "--file", huge)
    assert said in refusal("megatron", "--dry-run", "--nproc-per-node", 1, huge)


@pytest.mark.parametrize(
    ("text", "said"),
    [("[" * 500_000, "nested too deeply"), ("a,b\n" * 2_000_000, "The header must be")],
    ids=["nested", "long"],
)
def test_a_file_that_is_no_trace_is_refused(tmp_path: Path, text: str, said: str) -> None:
    (path := tmp_path / "other").write_text(text)
    assert said in refusal("simulate", DEMO, "--failures", path, "--trace-nodes", 40)


def test_huge_and_endless_files_are_refused(tmp_path: Path) -> None:
    for path in (gigabyte(tmp_path / "huge"), "/dev/zero"):
        said = f"{path} is larger than the limit of 8 MiB"
        assert said in refusal("plan", path)
        assert said in refusal("run", DEMO, "--faults", path, "--run-dir", tmp_path / "run")
        with patch.dict(os.environ):
            assert said in refusal("sample", tmp_path, "--prompts", path)
        with pytest.raises(RulesRefused, match=said):
            load_rules(str(path))


def test_a_file_of_exactly_the_limit_is_read(tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes(b"x" * limits.MAX_FILE_BYTES)
    assert len(read_limited(path)) == limits.MAX_FILE_BYTES


def test_a_long_run_of_spaces_is_searched_once(tmp_path: Path) -> None:
    (path := tmp_path / "file").write_text("a:\xa0b" + " " * 10**6 + "c \xa0\n")
    assert yaml_file.yaml_text(path) == "a: b" + " " * 10**6 + "c  \n"


def test_a_pipe_is_read_if_it_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    writer = threading.Thread(target=pipe.write_text, args=("a: 1",), daemon=True)
    writer.start()
    assert read_yaml(pipe) == {"a": 1}
    writer.join()
    monkeypatch.setattr(limits, "PIPE_WRITER_SECONDS", 0.001)
    assert "no process writes to" in refusal("plan", pipe)
    monkeypatch.setattr(limits, "PIPE_SECONDS", 0.01)
    with pipe.open("r+b", buffering=0):
        assert "has not ended within" in refusal("plan", pipe)


def test_an_override_with_an_absurd_name_is_refused() -> None:
    assert "limit of 100 parts" in refusal("plan", DEMO, "--set=data" + ".a" * 5000 + "=1")


@pytest.mark.parametrize(
    ("read", "entry"),
    [(load, "key%d: 1"), (load_faults, "- key%d: 1"), (load_rules, "key%d: 1")],
    ids=["job", "faults", "rules"],
)
def test_only_the_first_problems_are_explained(
    tmp_path: Path, read: Callable[[Any], object], entry: str
) -> None:
    (path := tmp_path / "file.yaml").write_text("\n".join(entry % n for n in range(200)))
    with pytest.raises((ConfigError, FaultsError, RulesRefused)) as caught:
        read(path)
    assert str(caught.value).splitlines()[51:] == ["There are more problems than these 50."]


def documents_of(path: Path, content: str, cut: int = 1 << 20) -> list[Any]:
    """The texts and problems of a data file, read in two parts where it can be cut."""
    path.write_text(content)
    source = source_of(path)
    parts = [(0, cut), (cut, 1 << 20)] if source.can_be_cut else [(0, 1 << 20)]
    field = readers.Field("text")
    found = (each for part in parts for each in readers.documents(source, field, *part))
    return [getattr(each, "problem", each) for each in found]


def test_a_deeply_nested_record_is_refused(tmp_path: Path) -> None:
    said = "the JSON is nested deeper than the limit of 500 levels"
    lines = f'{{"text": "a"}}\n{{"text": "b", "tree": {DEEP}}}\n{{"text": "c"}}\n'
    assert documents_of(tmp_path / "a.jsonl", lines) == ["a", f"column 1: {said}", "c"]
    tree = "[" * 499 + "]" * 499
    assert documents_of(tmp_path / "a.json", f'[{{"text": "a", "tree": {tree}}}]') == ["a"]
    with pytest.raises(DataError, match=said):
        documents_of(tmp_path / "a.json", f'[{{"text": "a", "tree": [{tree}]}}]')


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.json", '["%s"]' % ("x" * 100_000)),
        ("a.json", "[[%s1]]" % ("1," * 200)),
        ("a.csv", "text\n" + "x," * 1000),
        ("a.csv", 'text\n"' + "x\n" * 1000 + '"'),
    ],
    ids=["item", "values", "row", "cell"],
)
def test_a_record_that_is_too_large_is_refused(tmp_path: Path, name: str, content: str) -> None:
    before = csv.field_size_limit()
    with (
        patch.multiple(readers, MAX_RECORD_BYTES=1000, MAX_JSON_VALUES=100),
        pytest.raises(DataError, match=r"the limit of|field limit"),
    ):
        documents_of(tmp_path / name, content)
    csv.field_size_limit(before)


@PROPERTY
@given(st.lists(st.integers(1, 60), min_size=1, max_size=6), st.integers(1, 300), st.booleans())
def test_a_line_that_is_too_long_takes_no_other_with_it(
    lengths: list[int], cut: int, is_cut: bool
) -> None:
    lines = [json.dumps({"text": "x" * length}) + "\n" for length in lengths]
    with (
        tempfile.TemporaryDirectory() as folder,
        patch.multiple(readers, MAX_RECORD_BYTES=40, PIECE=7),
        patch("everstep.trainer.tools.data.formats.InputFile.can_be_cut", is_cut),
    ):
        found = documents_of(Path(folder, "a.jsonl"), "".join(lines), cut)
    expected = [json.loads(line)["text"] if len(line) <= 40 else None for line in lines]
    assert [None if "limit" in each else each for each in found] == expected


def parts_of(value: Any, level: int = 0) -> Iterator[int]:
    """For each key and value in a value, how many lists and mappings it is in or is."""
    is_container = isinstance(value, dict | list)
    yield level + is_container
    if is_container:
        for each in [*value, *value.values()] if isinstance(value, dict) else value:
            yield from parts_of(each, level + 1)


@st.composite
def shared_trees(draw: st.DrawFn) -> Any:
    """A value that may have the same list or mapping many times, which YAML writes as aliases."""
    made: list[Any] = [1, draw(st.text('a,:[{"\\', max_size=6))]
    for _ in range(draw(st.integers(1, 8))):
        places = draw(st.lists(st.integers(1, min(3, len(made))), min_size=1, max_size=3))
        inner = [made[-place] for place in places]
        made.append(inner if draw(st.booleans()) else dict(zip("abc", inner, strict=False)))
    return made[-1]


@PROPERTY
@given(shared_trees(), st.integers(-1, 1), st.integers(-1, 1), st.booleans())
def test_yaml_is_refused_exactly_if_its_expansion_is_beyond_a_limit(
    value: Any, spare_values: int, spare_levels: int, has_libyaml: bool
) -> None:
    parts, text = list(parts_of(value)), yaml.safe_dump(value)
    most = {
        "MAX_YAML_VALUES": len(parts) + spare_values,
        "MAX_NESTING": max(parts) + spare_levels,
    }
    with (
        patch.multiple(yaml_file, **most),
        patch.object(yaml, "__with_libyaml__", has_libyaml and yaml.__with_libyaml__),
    ):
        if min(spare_values, spare_levels) >= 0:
            assert parse_yaml(text) == value
        else:
            with pytest.raises(YamlTooLarge):
                parse_yaml(text)


@PROPERTY
@given(shared_trees(), st.sampled_from([-2, 0, 1]), st.integers(-1, 1))
def test_json_is_refused_exactly_if_it_is_beyond_a_limit(
    value: Any, spare_values: int, spare_levels: int
) -> None:
    parts, text = list(parts_of(value)), json.dumps(value)
    with patch.object(limits, "MAX_JSON_VALUES", len(parts) + spare_values):
        if min(spare_values, spare_levels) >= 0:
            assert parse_json(text, max(parts) + spare_levels) == value
        else:
            with pytest.raises(LimitExceeded):
                parse_json(text, max(parts) + spare_levels)


YAML_PIECES = [*"[]{},\n", "&a ", "*a ", "<<: ", "- ", "? ", ": ", "  ", "script: ", "megatron: "]
YAML_PIECES += ["xid: ", "kind: ", "1", "!!set ", "!!omap ", "---\n", "\xa0"]


@PROPERTY
@given(
    st.lists(st.sampled_from(YAML_PIECES), max_size=12).map(lambda some: "".join(some).encode())
    | st.binary(max_size=20)
)
def test_any_bytes_in_a_yaml_file_are_read_or_refused_with_its_name(content: bytes) -> None:
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "file.yaml")).write_bytes(content)
        for read in (load, load_faults, load_rules):
            try:
                read(path)
            except (ConfigError, FaultsError, RulesRefused) as error:
                assert str(path) in str(error)
