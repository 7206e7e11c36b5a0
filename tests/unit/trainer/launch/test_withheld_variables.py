"""The variables that a script sets before its imports reach standbys, but no file."""

import zlib
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.config.script import ScriptConfig
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.reading import flags
from everstep.trainer.launch.reading.hints import code_for
from everstep.trainer.launch.reading.job_code import final_code
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.script import code_archive, code_changes

HARMLESS = {"NCCL_DEBUG": "WARN", "CUDA_DEVICE_MAX_CONNECTIONS": "1", "REMOVED": None}
OTHERS = {"DB": "hush", "NCCL_PLUGIN_TOKEN": "hush", "TORCH_CACHE": "redis://me:hush@cache.invalid"}


def code_with(variables):
    imports = (code_archive.Import("megatron.training", variables=variables),)
    return code_archive.CodeSnapshot(
        "/a.py", "/", {"/a.py": b""}, is_complete=True, imports=imports
    )


CODE = code_with(HARMLESS | OTHERS)


@pytest.fixture(autouse=True)
def released():
    yield
    code_archive.release()


def join(stored, read, monkeypatch):
    """Return the code that the workers of a joining node get."""
    monkeypatch.setattr(flags, "read_flags", read)
    code_archive.hold(stored)
    config = SimpleNamespace(script=ScriptConfig(path="/a.py"), megatron=MegatronConfig())
    return code_archive.read_archive(code_for(config, Path("run"), Role(range(1))).archive)


def test_workers_get_all_values_and_the_run_directory_only_harmless_ones(tmp_path):
    code_archive.hold(CODE)
    code = final_code((), ())
    code.save(tmp_path)
    assert code_archive.read_archive(code.archive) == CODE
    assert code_archive.read_archive(tmp_path / CODE_FILE).imports[0].variables == HARMLESS


def test_a_joining_node_gets_the_other_values_from_the_script(monkeypatch):
    assert join(CODE.storable(), Mock(return_value=CODE), monkeypatch) == CODE


def test_a_node_joins_even_if_it_cannot_read_the_script(monkeypatch):
    read = Mock(side_effect=Inconclusive("Input/output error"))
    assert join(CODE.storable(), read, monkeypatch) == CODE.storable()


@pytest.mark.parametrize("stored", [code_with(HARMLESS).storable(), CODE])
def test_an_archive_with_all_values_costs_no_read(stored, monkeypatch):
    assert join(stored, Mock(side_effect=AssertionError), monkeypatch) == stored


def test_an_update_keeps_the_values_without_sending_them_through_etcd():
    new = replace(CODE, files={"/a.py": b"pass"})
    encoded = code_changes.encoded_changes(CODE, new)
    assert b"hush" not in zlib.decompress(encoded)
    assert code_changes.with_changes(CODE, encoded) == new
