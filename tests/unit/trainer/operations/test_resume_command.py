"""`everstep resume`, up to the command that it starts."""

import json
import os
import shlex
import shutil
import struct
import sys
from pathlib import Path

import pytest
import yaml
from journals import complete
from typer.testing import CliRunner

from everstep.elastic.launch import requests
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.elastic.run_files.run_dir import JOURNAL, RESUME_FILE
from everstep.trainer.cli import megatron
from everstep.trainer.cli.main import app
from everstep.trainer.launch import recorded_command
from everstep.trainer.launch.resuming.kept_settings import SET_ANEW
from everstep.trainer.operations.resume import Place, place_in
from tests.run_settings import write_settings

SETTINGS = {
    "script": {"path": "train.py", "world_size": 1},
    "train": {"steps": 10, "global_batch_size": 2, "micro_batch_size": 1, "seq_length": 8},
}
EVERSTEP = [sys.executable, "-P", "-m", "everstep"]
OUTSIDER = 1
"""The user and the group `daemon`."""
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


class Run:
    def __init__(self, folder, monkeypatch):
        self.folder, self.dir, self._patch = folder, folder / "run", monkeypatch
        self.started = self.environment = None

    def launch(self, line, hosts=1, **variables):
        """Record `everstep megatron LINE`, and leave for another folder."""
        with self._patch.context() as patch:
            patch.chdir(self.folder)
            for name, value in variables.items():
                patch.setenv(name, value)
            patch.setattr(megatron, "_run_here", lambda _: None)
            result = CliRunner().invoke(app, ["megatron", "--dry-run", *shlex.split(line)])
            assert result.exit_code == 0, result.output
            recorded_command.record(Path("run"), hosts, 8)

    def forget_secrets(self):
        for path in self.dir.glob("secret-*"):
            path.unlink()

    def resume(self, *options, run_dir=None, **variables):
        def execute(_program, words, environment):
            self.started, self.environment = words, environment
            raise SystemExit

        self.started = None
        with self._patch.context() as patch:
            patch.chdir("/")
            patch.setattr(os, "execve", execute)
            patch.setattr(os, "execvpe", execute)
            words = ["resume", str(run_dir or self.dir), *options]
            result = CliRunner().invoke(app, words, env=variables)
            assert not self.started or Path.cwd() == self.folder
        assert result.exit_code == (0 if self.started or "--dry-run" in options else 2), result
        return result.output


@pytest.fixture
def run(tmp_path, monkeypatch):
    before = os.umask(0o002)
    monkeypatch.setattr(recorded_command, "given", None)
    for name in [name for name in os.environ if name.startswith("SLURM")]:
        monkeypatch.delenv(name)
    (tmp_path / "run").mkdir()
    (tmp_path / "train.py").write_text("import os; os.environ['DATA_ROOT']")
    write_settings(tmp_path / "run/config.yaml", yaml.safe_dump(SETTINGS))
    entries = {"event": "start", "at": 1.0}, {"event": "finish", "at": 2.0, "outcome": "halted"}
    (tmp_path / "run" / JOURNAL).write_text(
        "".join(f"{json.dumps(complete(it))}\n" for it in entries)
    )
    yield Run(tmp_path, monkeypatch)
    os.umask(before)


def test_the_command_returns_with_its_variables_and_umask_but_not_its_rendezvous(run):
    options = "--nproc-per-node 2 --standalone --max-restarts 3 --set spike.window=9"
    run.launch(f"{options} train.py --lr '1 2'", NCCL_DEBUG="WARN", CUDA_VISIBLE_DEVICES="6,7")
    os.umask(0o077)
    said = run.resume("--set", "spike.window=8")

    settings = "--set=health.max_restarts=3", "--set=spike.window=8"
    words = "megatron", "--nproc-per-node=2", *settings, "--run-dir", str(run.dir), "train.py"
    assert run.started == [*EVERSTEP, *words, "--lr", "1 2"]
    assert f"NCCL_DEBUG=WARN everstep {shlex.join(run.started[4:])}" in said
    assert run.environment["NCCL_DEBUG"] == "WARN" and os.umask(0o002) == 0o002
    assert run.environment.get("CUDA_VISIBLE_DEVICES") != "6,7"
    run.resume(NCCL_DEBUG="INFO")
    assert run.environment["NCCL_DEBUG"] == "INFO"
    assert "train.py" in run.resume("--dry-run") and not run.started


def test_the_launch_learns_which_settings_were_given_except_after_a_requeue(run):
    run.launch("--set spike.patience=3 train.py")
    given = "--set=megatron.protection=auto", "--set=notify.command=null", "--set=spike={window: 9}"
    names = "megatron.protection,notify.command,spike.window"
    assert f"{SET_ANEW}={names} " in run.resume(*given) and run.environment[SET_ANEW] == names
    run.resume(*given, SLURM_RESTART_COUNT="1", **{SET_ANEW: names})
    assert SET_ANEW not in run.environment


def test_python_imports_from_the_folder_only_if_the_launch_did(run, monkeypatch):
    monkeypatch.syspath_prepend(run.folder)
    run.launch("train.py")
    run.resume()
    assert run.started[:3] == [sys.executable, "-m", "everstep"]


def test_the_status_names_the_command_only_for_a_run_that_has_recorded_one(run):
    def advice():
        status = CliRunner().invoke(app, ["status", str(run.dir), "--json"]).output
        return json.loads(status)["attention"]["advice"]

    assert advice().endswith("Then launch the job again.")
    assert "Launch the job as before" in run.resume()
    run.launch("train.py")
    assert advice().endswith(f"Then launch the job again with `everstep resume {run.dir}`.")


def test_secrets_are_never_shown_and_a_colleague_is_told_how_to_give_their_own(run):
    pager = "--set 'notify.command=curl made-up-1'"
    run.launch(f"{pager} --no-python env HF_TOKEN=made-up-2 python train.py --hub-token made-up-3")
    assert "made-up" not in run.resume() + (run.dir / RESUME_FILE).read_text()
    assert {"--set=notify.command=curl made-up-1", "HF_TOKEN=made-up-2"} <= {*run.started}

    run.forget_secrets()
    said = run.resume(HF_TOKEN=None)
    assert "into HF_TOKEN" in said and "into HUB_TOKEN" in said and "notify.command=null" in said
    said = run.resume("--set=notify.command=mail mine-1", HF_TOKEN="mine-2", HUB_TOKEN="mine-3")
    assert "mine-" not in said and run.started[-1] == "mine-3"
    assert {"--set=notify.command=mail mine-1", "HF_TOKEN=mine-2"} <= {*run.started}


def test_variables_that_may_matter_are_named_and_their_values_never_stored(run):
    names = "DATA_ROOT", "WANDB_API_KEY", "APPRISE_URLS", "EDITOR_OF_CHOICE", "SSH_AUTH_SOCK"
    run.launch("train.py", **dict.fromkeys(names, "made-up-value"))
    assert "made-up-value" not in (run.dir / RESUME_FILE).read_text()
    assert "had APPRISE_URLS, DATA_ROOT, WANDB_API_KEY, which" in run.resume()


def test_the_printed_command_can_hide_nothing_from_a_terminal(run):
    run.launch("train.py --note 'x\r\x1b[2K\u202e\ny'")
    assert r"x\r\x1b[2K\u202e\ny" in run.resume()


@pytest.mark.parametrize("name", ["run", f"run/{RESUME_FILE}", f"run/{JOURNAL}", "train.py", "."])
def test_a_command_that_any_user_could_have_changed_is_shown_but_not_run(run, name):
    run.launch("train.py")
    (path := run.folder / name).chmod(path.stat().st_mode | 0o002)
    said = run.resume()
    assert "everstep megatron" in said and f"Every user may write {path}." in said


@as_root
@pytest.mark.parametrize(
    ("owner", "mode", "doubt"),
    [
        ((OUTSIDER, 0), 0o644, "belongs to daemon"),
        ((0, 4), 0o664, "The group adm may write"),
        ((0, 4), 0o644, ""),
        ((54321, 0), 0o664, ""),
    ],
    ids=["an outsider's", "another group's", "read by another group", "a deleted account's"],
)
@pytest.mark.parametrize("name", [f"run/{RESUME_FILE}", "job.yaml"])
def test_the_record_and_the_job_file_must_be_the_groups(run, monkeypatch, name, owner, mode, doubt):
    monkeypatch.chdir(run.folder)
    Path("job.yaml").touch()
    recorded_command.remember("run", ["job.yaml"], [], None)
    recorded_command.record(run.dir)
    os.chown(name, *owner)
    Path(name).chmod(mode)
    assert doubt in run.resume() and bool(run.started) != bool(doubt)


@as_root
@pytest.mark.parametrize("is_folder", [False, True])
def test_a_outsiders_request_or_folder_of_requests_must_be_deleted_first(run, is_folder):
    run.launch("train.py")
    waits = requests.hand_in(run.dir, UpdateRequested("a"))
    assert run.resume() and run.started
    os.chown(path := waits.parent if is_folder else waits, OUTSIDER, 0)
    assert f"so delete {path}." in run.resume() and not run.started


def test_a_folder_of_pythonpath_that_all_may_write_is_refused(run):
    run.launch("train.py", PYTHONPATH="absent:lib")
    (lib := run.folder / "lib").mkdir()
    assert run.resume() and run.started
    lib.chmod(0o777)
    assert f"Every user may write {lib}." in run.resume()


@as_root
@pytest.mark.parametrize("entry", ["tmp/x", "tmp/x/lib", "link"])
def test_code_may_be_an_outsiders_unless_anybody_could_have_taken_its_name(run, entry):
    (theirs := run.folder / "tmp/x").mkdir(0o755, parents=True)
    os.chown(theirs, OUTSIDER, OUTSIDER)
    (run.folder / "link").symlink_to("tmp/x")
    run.launch("train.py", PYTHONPATH=entry)
    assert run.resume() and run.started
    theirs.parent.chmod(0o1777)
    assert f"{theirs} belongs to daemon" in run.resume() and not run.started


@as_root
def test_a_working_folder_that_a_outsider_has_made_again_is_refused(run):
    (theirs := run.folder / "tmp/x").mkdir(0o755, parents=True)
    run.launch("train.py")
    record = json.loads((run.dir / RESUME_FILE).read_text())
    (run.dir / RESUME_FILE).write_text(json.dumps(record | {"folder": str(theirs)}))
    theirs.parent.chmod(0o1777)
    os.chown(theirs, OUTSIDER, OUTSIDER)
    assert f"{theirs} belongs to daemon" in run.resume()


@as_root
def test_a_run_of_another_group_is_refused_even_to_root(run):
    run.launch("train.py")
    os.chown(run.dir, OUTSIDER, OUTSIDER)
    assert "You are not in the run's group, daemon." in run.resume()


def test_an_acl_that_lets_a_outsider_write_is_seen(run):
    run.launch("train.py")
    nobody = 0xFFFFFFFF
    entries = (1, 6, nobody), (2, 6, OUTSIDER), (4, 4, nobody), (16, 6, nobody), (32, 4, nobody)
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    try:
        os.setxattr(run.dir / RESUME_FILE, "system.posix_acl_access", acl)
    except OSError:
        pytest.skip("needs a file system with ACLs")
    assert "daemon may write" in run.resume()


def test_a_copy_of_a_run_does_not_launch_the_original(run):
    run.launch("train.py")
    copy = shutil.copytree(run.dir, run.folder / "copy")
    assert "from which this run was copied" in run.resume(run_dir=copy)


@pytest.mark.parametrize("text", ['{"resume_format": 1, "command": "rm"}', "{", ""])
def test_a_damaged_record_is_refused(run, text):
    (run.dir / RESUME_FILE).write_text(text)
    assert "is damaged" in run.resume()


def test_a_users_file_of_the_records_name_is_kept(run):
    (run.dir / RESUME_FILE).write_text('{"mine": 1}')
    run.launch("train.py")
    assert (run.dir / RESUME_FILE).read_text() == '{"mine": 1}'


def test_a_run_of_several_hosts_needs_an_allocation_and_then_starts_under_srun(run):
    run.launch("--nnodes 4 train.py --lr 1", hosts=4)
    assert "sbatch -N 4 --gpus-per-node 8" in run.resume()
    run.resume(SLURM_JOB_ID="7", SLURM_STEP_ID="0")
    assert run.started[4:7] == ["megatron", "--slurm", "--nnodes=4"]
    run.resume(SLURM_JOB_ID="7")
    assert 'megatron --slurm --nnodes=4 --run-dir "$run_dir" train.py --lr 1\n' in run.started[2]


@pytest.mark.parametrize(
    ("variables", "place"),
    [
        ("STEP_ID=4294967290 PTY_PORT=9", Place.ALLOCATION),
        ("STEP_ID=0 PTY_PORT=9 JOB_NUM_NODES=2", Place.ALLOCATION),
        ("STEP_ID=0 PTY_PORT=9 JOB_NUM_NODES=1", Place.MACHINE),
        ("STEP_ID=0 PTY_PORT=0", Place.SRUN),
    ],
    ids=["salloc", "a shell on several nodes", "a shell on one node", "a task"],
)
def test_an_interactive_shell_is_not_taken_for_a_task_of_srun(variables, place):
    pairs = (f"SLURM_{word}".split("=") for word in ("JOB_ID=7", *variables.split()))
    assert place_in(dict(pairs)) is place
