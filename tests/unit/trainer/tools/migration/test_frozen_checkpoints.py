"""`everstep checkpoint ls` and `verify` on the frozen loop's checkpoints."""

import shutil
import subprocess
import sys

import pytest
from frozen_runs import LAST, add_checkpoint, copy_of, everstep, flip, spread_over_nodes
from xxhash import xxh3_64_hexdigest

from everstep.trainer.model.frozen_checkpoints import checkpoint_id
from everstep.trainer.tools.migration.verify import verify


@pytest.fixture
def run(tmp_path):
    return copy_of(tmp_path)


def listed(where):
    ended = everstep("checkpoint", "ls", where)
    assert ended.exit_code == 0, ended.output
    return [line.split() for line in ended.stdout.splitlines()]


@pytest.mark.parametrize("part", ["", "checkpoints"])
def test_ls_puts_the_newest_generation_first_and_marks_unusable_saves(run, part):
    add_checkpoint(run, 3, 2)
    (run / "checkpoints/step-000000012-g1").mkdir()
    flip(add_checkpoint(run, 1, 1) / "manifest.json", 100)
    assert [(line[0], line[-1]) for line in listed(run / part)] == [
        ("checkpoint", "layout"),
        ("step-000000003-g2", "TP2"),
        ("step-000000012-g1", "manifest"),
        ("step-000000007-g1", "TP2"),
        ("step-000000001-g1", "damaged"),
    ]


def test_ls_shows_replicas_of_different_degrees(tmp_path):
    assert listed(copy_of(tmp_path, "34fa3e2/runs/dense"))[1][-1] == "TP2+TP1"


@pytest.mark.parametrize("given", ["elsewhere", "{run}/elsewhere", "file://{run}/elsewhere"])
def test_ls_follows_the_location_in_the_runs_settings(run, given):
    config = (run / "config.yaml").read_text()
    location = f"location: {given.format(run=run)}"
    (run / "config.yaml").write_text(config.replace("location: checkpoints", location))
    (run / "checkpoints").rename(run / "elsewhere")
    assert listed(run)[1][0] == "step-000000007-g1"


def test_ls_and_verify_show_this_machines_disk_and_what_other_nodes_have(run):
    config = (run / "config.yaml").read_text()
    (run / "config.yaml").write_text(config.replace("directory: null", "directory: disk"))
    disk = run / "disk" / xxh3_64_hexdigest(str(run / "checkpoints").encode())
    spread_over_nodes(run / LAST, disk)
    elsewhere = "1 of 2 shards are on other nodes"
    assert everstep("checkpoint", "ls", run).stdout.count(elsewhere) == 2
    ended = everstep("checkpoint", "verify", run)
    assert ended.exit_code == 0
    assert ended.stdout.endswith(f"{disk}/node1:\nstep-000000007-g1: sound; {elsewhere}\n")


def test_verify_names_the_damaged_tensor_and_exits_with_1(run):
    flip(add_checkpoint(run, 3, 1) / "s0-r0-t1.distcp", 500)
    (run / "checkpoints/step-000000012-g1").mkdir()
    ended = everstep("checkpoint", "verify", run)
    *states, problem = ended.stdout.splitlines()
    assert ended.exit_code == 1
    assert states == [
        "step-000000012-g1: no manifest",
        "step-000000007-g1: sound",
        "step-000000003-g1: damaged",
    ]
    assert problem.startswith("step-000000003-g1/s0-r0-t1.distcp: chunk master.")


def test_verify_finds_a_flipped_bit_in_any_file(run):
    for path in (run / LAST).iterdir():
        size = path.stat().st_size
        for at in (*range(32), *range(32, size, size // 40), size - 1):
            flip(path, at)
            (damage,) = verify(str(run / LAST))
            assert damage.startswith(f"{path.name}: "), at
            flip(path, at)
    assert verify(str(run / LAST)) == []


def test_verify_names_a_file_that_is_short_long_or_missing(run):
    path = run / LAST / "s0-r0-t1.distcp"
    data = path.read_bytes()
    for other in (data[:-1], data + b"more"):
        path.write_bytes(other)
        said = f"{path.name}: the file has {len(other)} bytes instead of {len(data)}"
        assert verify(str(run / LAST))[-1] == said
    path.rename(path.with_name("unlisted.distcp"))
    assert verify(str(run / LAST)) == [f"{path.name}: the file is missing"]


def test_a_renamed_checkpoint_is_damaged(run):
    renamed = shutil.move(run / LAST, run / "checkpoints/step-000000008-g1")
    assert "belongs to step-000000007-g1" in verify(str(renamed))[0]


@pytest.mark.parametrize(
    "name", ["", "step-9-g2", "step-000000009", "step-0000000009-g2", "xstep-000000009-g2"]
)
def test_other_directories_are_no_checkpoints(name):
    assert checkpoint_id(name) is None


@pytest.mark.parametrize("command", ["ls", "verify"])
def test_a_missing_directory_is_refused(command, tmp_path):
    ended = everstep("checkpoint", command, tmp_path / "absent")
    assert ended.exit_code == 2
    assert f"refused: {tmp_path}/absent is not a directory" in ended.stderr


def test_ls_and_verify_load_no_torch(run):
    script = (
        "import sys\n"
        "from everstep.trainer.cli.main import app\n"
        "for command in ('ls', 'verify'):\n"
        "    app(['checkpoint', command, sys.argv[1]], standalone_mode=False)\n"
        "print('torch' in sys.modules)\n"
    )
    said = subprocess.check_output([sys.executable, "-c", script, run], text=True)
    assert said.splitlines()[-2:] == ["step-000000007-g1: sound", "False"]
