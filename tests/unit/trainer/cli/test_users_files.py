"""A command replaces its own earlier output, and refuses a user's file."""

from pathlib import Path

import pytest
from builders import DEMO
from typer.testing import CliRunner

from everstep.elastic.run_files.ownership import GPU_CHECK, ForeignFile, check_output
from everstep.trainer.cli.main import app
from everstep.trainer.config.file import load
from everstep.trainer.launch import preflight
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.launch.starting.prepare import RunRefused, prepare
from everstep.trainer.tools.selftest.demo.jobs import run_and_compare
from everstep.trainer.tools.selftest.gpu_check.results import Results
from everstep.trainer.tools.verify.jobs import Node

RUN = Path(__file__).parents[3] / "released/1b928f8/megatron_loop/run"
REPORT = "report", RUN, "--output"


def everstep(*words):
    return CliRunner().invoke(app, list(map(str, words)))


@pytest.mark.parametrize("command", [REPORT, ("gpu-check", "--output")])
def test_users_file_is_refused_as_output(tmp_path, monkeypatch, command):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    (tmp_path / "out").write_text("<!doctype html>mine")
    result = everstep(*command, tmp_path / "out")
    assert result.exit_code == 2 and "not an earlier output" in result.output
    assert (tmp_path / "out").read_text() == "<!doctype html>mine"


def test_earlier_output_is_replaced_even_through_a_link(tmp_path):
    (tmp_path / "link").symlink_to("out")
    for _ in range(2):
        assert everstep(*REPORT, tmp_path / "link").exit_code == 0
    assert (tmp_path / "link").is_symlink() and (tmp_path / "out").stat().st_size


def test_gpu_check_knows_its_earlier_results(tmp_path):
    Results(tmp_path, tmp_path / "out").report()
    check_output(tmp_path / "out", GPU_CHECK)


def test_verify_refuses_a_folder_that_it_would_clean(tmp_path):
    (tmp_path / "dry-run/scratch").mkdir(parents=True)
    with pytest.raises(ForeignFile, match="already has dry-run"):
        Node(tmp_path, 0, 1)


def test_demo_refuses_a_users_folder_for_its_script(tmp_path):
    (tmp_path / "megatron-demo").mkdir()
    (tmp_path / "megatron-demo/pretrain.py").write_text("mine")
    with pytest.raises(RunRefused, match="has not made"):
        run_and_compare(tmp_path)


@pytest.mark.parametrize(
    "role",
    [
        Role(range(2), "127.0.0.1", has_controller=True, existing=Existing.RESUME),
        Role(range(2), "127.0.0.1", has_controller=True, existing=Existing.REFUSE),
        Role(range(1), "127.0.0.1", has_controller=True),
        Role(has_controller=True),
    ],
    ids=["one host", "--new", "a node of several", "Kubernetes"],
)
def test_every_kind_of_start_refuses_a_users_config(tmp_path, monkeypatch, role):
    monkeypatch.setattr(preflight, "count_accelerators", lambda: 8)
    monkeypatch.setattr(f"{prepare.__module__}.code_for", lambda *_: None)
    (tmp_path / "config.yaml").write_text("model: mine\n")
    with pytest.raises(RunRefused, match=f"--run-dir {tmp_path}/run"):
        prepare(load(DEMO), (), tmp_path, role)
