"""``everstep checkpoint``: what it prints, with which exit code, and that it loads no torch."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from builders import model_shape
from saved import save
from typer.testing import CliRunner, Result

from benchmarks.lib.layouts import vacate
from benchmarks.lib.shapes import atom_counts
from everstep.elastic.checkpoint.folder import Checkpoint
from everstep.elastic.checkpoint.node_directory import finalize_local_checkpoint
from everstep.elastic.config.checkpoint import CheckpointConfig, LocalCheckpointConfig
from everstep.ntp.layout.geometry import SlotRef, full_layout
from everstep.trainer.cli.main import app

SHAPE = model_shape()


@pytest.fixture
def saved(tmp_path: Path) -> list[Checkpoint]:
    """Two checkpoints of a run, and a save that did not end."""
    location = tmp_path / "checkpoints"
    (tmp_path / "config.yaml").write_text("job: demo\n")
    (location / "step-000000012-g2").mkdir(parents=True)
    layout = vacate(full_layout(atom_counts(SHAPE), 2, 3), SlotRef(1, 1))
    return [save(location, SHAPE, layout, stages=2, step=step) for step in (9, 4)]


def invoke(command: str, *args: object) -> Result:
    return CliRunner().invoke(app, ["checkpoint", command, *map(str, args)])


def test_ls_has_a_line_for_each_that_fits_into_60_columns(
    saved: list[Checkpoint], tmp_path: Path
) -> None:
    for where in (tmp_path, tmp_path / "checkpoints"):
        ended = invoke("ls", where)
        head, unfinished, *lines = ended.stdout.splitlines()
        assert (ended.exit_code, head.split()) == (0, ["checkpoint", "written", "size", "layout"])
        assert unfinished.split() == ["step-000000012-g2", "no", "manifest"]
        assert [line.split()[0] for line in lines] == ["step-000000009-g2", "step-000000004-g2"]
        assert [line.split()[-2:] for line in lines] == [["TP2x2+TP1", "PP2"]] * 2
        assert max(map(len, ended.stdout.splitlines())) <= 60


@pytest.mark.parametrize("given", ["elsewhere", "{tmp_path}/elsewhere"])
def test_a_run_that_names_its_location_has_its_checkpoints_there(
    saved: list[Checkpoint], tmp_path: Path, given: str
) -> None:
    config = {"checkpoint": {"location": given.format(tmp_path=tmp_path)}}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
    (tmp_path / "checkpoints").rename(tmp_path / "elsewhere")
    assert len(invoke("ls", tmp_path).stdout.splitlines()) == 4


def test_verify_names_the_damage_and_exits_with_1(saved: list[Checkpoint], tmp_path: Path) -> None:
    assert invoke("verify", tmp_path).exit_code == 0
    share = Path(saved[1].folder) / "s1-r0-t0.distcp"
    data = bytearray(share.read_bytes())
    data[len(data) // 2] ^= 1
    share.write_bytes(data)
    ended = invoke("verify", tmp_path)
    assert ended.exit_code == 1
    unfinished, sound, damaged, problem = ended.stdout.splitlines()
    assert unfinished == "step-000000012-g2: no manifest"
    assert sound == "step-000000009-g2: sound"
    assert damaged == "step-000000004-g2: damaged"
    assert problem.startswith("step-000000004-g2/s1-r0-t0.distcp: chunk first_moment.decoder.")


def test_what_other_nodes_have_of_a_checkpoint_is_said(
    saved: list[Checkpoint], tmp_path: Path
) -> None:
    folder = Path(saved[0].folder)
    for share in folder.glob("*-r0-*"):
        share.unlink()
    total = len(saved[0].manifest.shard_names())
    left = len(finalize_local_checkpoint(str(folder), saved[0].manifest).present_shards)
    said = f"{total - left} of {total} shards are on other nodes"
    assert 0 < left < total
    assert said in invoke("ls", tmp_path).stdout
    ended = invoke("verify", tmp_path)
    assert f"{folder.name}: sound; {said}" in ended.stdout and ended.exit_code == 0


def test_a_run_shows_and_removes_what_this_machines_disk_has_too(
    saved: list[Checkpoint], tmp_path: Path
) -> None:
    local = LocalCheckpointConfig(directory=str(tmp_path / "disk"))
    settings = CheckpointConfig(local=local)
    config = {"checkpoint": settings.model_dump(mode="json")}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
    directory = settings.under(tmp_path).local.directory
    assert directory is not None
    node = Path(directory) / "node0"
    node.mkdir(parents=True)
    name = saved[0].manifest.id.folder
    shutil.copytree(saved[0].folder, node / name)
    listed = invoke("ls", tmp_path).stdout.splitlines()
    assert listed[0] == f"{tmp_path}/checkpoints:" and listed[-3] == f"{node}:"
    assert listed[-1].startswith(name)
    assert invoke("verify", tmp_path).stdout.splitlines()[-2:] == [f"{node}:", f"{name}: sound"]
    removed = invoke("rm", tmp_path, name).stdout.splitlines()
    assert removed == [f"Removed {saved[0].folder}.", f"Removed {node / name}."]
    assert not (node / name).exists() and not Path(saved[0].folder).exists()


def test_rm_removes_what_is_named_or_nothing(saved: list[Checkpoint], tmp_path: Path) -> None:
    ended = invoke("rm", tmp_path, "step-000000009-g2", "step-000000010-g2")
    assert ended.exit_code == 2
    assert "has no checkpoint step-000000010-g2. It has step-000000012-g2, " in ended.stderr
    assert Path(saved[0].folder).exists()
    ended = invoke("rm", tmp_path, "step-000000009-g2", "step-000000012-g2")
    assert (ended.exit_code, len(ended.stdout.splitlines())) == (0, 2)
    assert [each.name for each in (tmp_path / "checkpoints").iterdir()] == ["step-000000004-g2"]


@pytest.mark.parametrize("command", ["ls", "verify", "rm"])
def test_a_place_that_is_not_there_is_refused(command: str, tmp_path: Path) -> None:
    names = ["step-000000009-g2"] if command == "rm" else []
    ended = invoke(command, tmp_path / "absent", *names)
    assert ended.exit_code == 2
    assert f"refused: {tmp_path}/absent is not a directory" in ended.stderr


def test_no_command_loads_torch(saved: list[Checkpoint], tmp_path: Path) -> None:
    commands = [
        ["ls", str(tmp_path)],
        ["verify", str(tmp_path)],
        ["rm", str(tmp_path), "step-000000004-g2"],
    ]
    script = (
        "import sys\n"
        "from everstep.trainer.cli.main import app\n"
        f"for command in {commands!r}:\n"
        "    app(['checkpoint', *command], standalone_mode=False)\n"
        "print('torch' in sys.modules)\n"
    )
    ended = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert ended.stdout.splitlines()[-2:] == ["Removed step-000000004-g2.", "False"]
