"""A model or tokenizer by hub name, directory or file. The hub is a temporary cache directory."""

import threading
from pathlib import Path

import pytest

from everstep.trainer.tools.data import hub
from everstep.trainer.tools.data.builder.tokenizers import absolute_name, open_tokenizer
from everstep.trainer.tools.data.errors import DataError
from tests import chat

huggingface_hub = pytest.importorskip("huggingface_hub")
# The package does not import this module by itself.
pytest.importorskip("huggingface_hub.constants")
COMMIT = "0123456789" * 4


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """The directory in a hub cache with the tokenizer of the models someone/tiny and tiny."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", no_such_file)
    for name in ("models--tiny", "models--someone--tiny"):
        (folder := tmp_path / name / "snapshots" / COMMIT).mkdir(parents=True)
        (tmp_path / name / "refs").mkdir()
        (tmp_path / name / "refs/main").write_text(COMMIT)
        chat.write_tokenizer(folder)
    return folder


def no_such_file(_model, name):
    raise huggingface_hub.errors.EntryNotFoundError(name)


def test_a_tokenizer_is_the_same_however_it_is_named(folder):
    (folder / "copy.v2").write_bytes((folder / "tokenizer.json").read_bytes())
    files = (folder / each for each in ("tokenizer.json", "tokenizer_config.json", "copy.v2"))
    places = ("someone/tiny", folder, *files)
    for name in ("hf:tiny", *(f"{kind}{each}" for each in places for kind in ("", "hf:"))):
        tokenizer = open_tokenizer(name)
        assert (tokenizer.vocabulary, tokenizer.end_of_document) == (258, 257)


def test_a_file_with_a_name_of_its_own_replaces_only_one_of_its_kind(folder):
    for each in ("config.json", "small.json", "mine.safetensors"):
        (folder / each).touch()
    assert hub.main_file(f"{folder}/small.json", "config.json").name == "small.json"
    assert hub.main_file(f"{folder}/mine.safetensors", "config.json").name == "config.json"
    assert hub.model_location(f"{folder}/small.json") == str(folder)


@pytest.mark.parametrize("name", ["./tiny", "a/b/c", "config.json", "base/model.safetensors"])
def test_a_path_that_does_not_exist_is_no_name_on_the_hub(name):
    with pytest.raises(DataError, match="does not exist"):
        hub.model_file(name, "config.json")


def test_a_record_names_a_local_tokenizer_from_anywhere(tmp_path):
    chat.write_tokenizer(Path("mine"))
    names = [absolute_name(each) for each in ("mine", "hf:mine", "someone/tiny", "byte")]
    assert names == [f"hf:{tmp_path}/mine"] * 2 + ["hf:someone/tiny", "byte"]


def test_a_download_reports_to_a_log(folder, monkeypatch):
    (blobs := folder.parents[1] / "blobs").mkdir()
    (blobs / "cafe.incomplete").write_bytes(bytes(3_000_000))
    lines, said = [], threading.Event()
    monkeypatch.setattr(hub, "REPORT_SECONDS", (0, 60))
    monkeypatch.setattr(hub.sys.stderr, "isatty", lambda: False)
    monkeypatch.setattr(hub, "say", lambda line, **_: (lines.append(line), said.set()))
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", lambda *_: said.wait(60) and "done")
    assert hub.model_file("someone/tiny", "model.safetensors") == Path("done")
    assert lines == ["Downloading model.safetensors of someone/tiny: 3 MB"]
