"""Given an existing run directory, `everstep run` resumes the run or says why it cannot."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml
from builders import DEMO, job_clock, shape_of
from click.testing import Result
from failing_storage import failing_reads
from journals import complete, fields_of
from msgspec.structs import replace
from saved import save
from typer.testing import CliRunner

from everstep.elastic.checkpoint.folder import Checkpoint, join, new_file
from everstep.elastic.checkpoint.manifest import FORMAT, MANIFEST, encode
from everstep.elastic.checkpoint.owner import Owner
from everstep.elastic.controller.controller import Controller
from everstep.elastic.launch import serve as serve_module
from everstep.elastic.launch.local import RunResult
from everstep.elastic.launch.run_spec import RunSpec, make_candidate
from everstep.elastic.store.memory import MemoryStore
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.cli.main import app
from everstep.trainer.config.file import load
from everstep.trainer.launch import local, prepare
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.own_loop.data.corpus import load_corpus
from everstep.trainer.own_loop.model.resume_invariants import resume_invariants, softmax_rows
from tests.run_settings import write_settings

CONFIG = load(DEMO, ["model.num_layers=1", "model.hidden_size=64", "model.ffn_hidden_size=8"])
SMALL = ("--set", "model.num_layers=1", "--set", "model.hidden_size=64")
SMALL = (*SMALL, "--set", "model.ffn_hidden_size=8")
CORPUS = load_corpus("builtin_text", None, seq_length=64).fingerprint
SETTINGS = resume_invariants(CONFIG, CORPUS)
STEPS = CONFIG.train.steps


def checkpoint(location: Path, step: int) -> Checkpoint:
    """A checkpoint of the job; `location` may hold others."""
    shape = shape_of(CONFIG)
    saved = save(location, shape, full_layout(shape.measured.counts, 1, 1), step=step)
    return rewritten(saved, settings=SETTINGS)


def rewritten(saved: Checkpoint, **changes: Any) -> Checkpoint:
    """The checkpoint with another manifest."""
    manifest = replace(saved.manifest, **changes)
    with new_file(join(saved.folder, MANIFEST)) as file:
        file.write(encode(manifest))
    return Checkpoint(saved.location, manifest)


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    """A run that committed 12 steps and was killed; its first fault struck."""
    target = tmp_path / "run"
    target.mkdir()
    entries = [
        {"event": "start", "job": "demo", "settings": SETTINGS},
        {"event": "workers_ready", "node": 1, "ready": ["node1/0#1", "node1/3#1000002"]},
        {"event": "fault_injected", "fault": 1},
    ]
    lines = [json.dumps(complete({"at": 1.0, **each})) for each in entries]
    (target / "journal.jsonl").write_text("\n".join([*lines, '{"torn']))
    steps = (json.dumps({"step": step}) + "\n" for step in range(12))
    (target / "steps.jsonl").write_text("".join(steps))
    config = CONFIG.model_dump(mode="json")
    config["store"].pop("password")
    write_settings(target / "config.yaml", yaml.safe_dump(config))
    return target


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[RunSpec]:
    """What was started, instead of starting it."""
    specs: list[RunSpec] = []

    def run_local(run: RunSpec, _listener: object) -> RunResult:
        specs.append(run)
        return RunResult("completed", "it did", {})

    monkeypatch.setattr(local, "run_local", run_local)
    return specs


@pytest.fixture
def everstep_run(run_dir: Path, started: list[RunSpec]) -> Callable[..., Result]:
    def run(*overrides: str, options: Sequence[str] = ()) -> Result:
        settings = [part for each in overrides for part in ("--set", each)]
        arguments = ["run", str(DEMO), *SMALL, *settings, "--run-dir", str(run_dir), *options]
        return CliRunner().invoke(app, arguments)

    return run


def files(path: Path) -> dict[str, bytes]:
    return {str(each): each.read_bytes() for each in path.rglob("*") if each.is_file()}


def test_it_goes_on_behind_the_newest_checkpoint_and_says_so(
    everstep_run: Callable[..., Result], run_dir: Path, started: list[RunSpec]
) -> None:
    for step in (3, 9):
        checkpoint(run_dir / "checkpoints", step)
    (run_dir / "summary.json").write_text('{"outcome": "interrupted"}')
    before = (run_dir / "journal.jsonl").read_bytes(), (run_dir / "steps.jsonl").read_bytes()
    result = everstep_run("parallel.tensor=2", "parallel.replicas=4", "train.micro_batch_size=2")
    assert result.exit_code == 0, result.output
    found = f"{run_dir} has a run with 12 committed steps. The job resumes at step 10, from step-"
    assert found in result.output
    (run,) = started
    assert run.restart is not None
    assert run.restart.earlier.fired == {1}
    assert run.restart.earlier.lives == {1: 2}
    assert fields_of(run.restart.entry) == {
        "format": 1,
        "workers": 0,
        "stages": run.settings["stages"],
        "committed_steps": 12,
        "checkpoint": "step-000000009-g2",
        "changed": {
            "parallel.replicas": (2, 4),
            "parallel.tensor": (4, 2),
            "train.micro_batch_size": (4, 2),
        },
    }
    assert not (run_dir / "summary.json").exists()
    assert before == (
        (run_dir / "journal.jsonl").read_bytes(),
        (run_dir / "steps.jsonl").read_bytes(),
    )
    assert load(run_dir / "config.yaml").parallel.tensor == 2


def test_without_a_checkpoint_it_begins_again(everstep_run: Callable[..., Result]) -> None:
    assert "no checkpoint. The job starts again at step 0" in everstep_run().output


def test_a_run_that_has_saved_does_not_start_on_an_empty_mount(everstep_run, run_dir) -> None:
    with (run_dir / "journal.jsonl").open("a") as journal:
        print(f"\n{json.dumps(complete({'event': 'checkpoint', 'step': 9}))}", file=journal)
    result = everstep_run()
    assert result.exit_code == ExitCode.REFUSED and "storage is mounted" in result.output


def test_read_errors_at_a_start_are_retried(everstep_run, run_dir) -> None:
    checkpoint(run_dir / "checkpoints", 9)
    with failing_reads(MANIFEST, times=1), failing_reads("journal.jsonl", times=1):
        output = everstep_run().output
    assert "resumes at step 10" in output and output.count("is retried") == 2


def test_an_older_checkpoint_may_be_chosen_and_stays_chosen(
    everstep_run: Callable[..., Result], run_dir: Path, started: list[RunSpec]
) -> None:
    for step in (3, 6, 9):
        checkpoint(run_dir / "checkpoints", step)
    assert "resumes at step 7" in everstep_run(options=["--from-step", "6"]).output
    assert started[0].checkpoint.ignore == ("step-000000009-g2",)
    assert "resumes at step 7" in everstep_run().output
    assert started[1].checkpoint.ignore == ("step-000000009-g2",)
    result = everstep_run(options=["--from-step", "5"])
    assert result.exit_code == 2
    assert (
        f"no complete checkpoint of that step in {run_dir / 'checkpoints'} or on" in result.output
    )
    assert "Choose one of these steps: 9, 6, 3" in result.output


def test_the_same_command_rolls_back_only_once(
    everstep_run: Callable[..., Result], run_dir: Path, started: list[RunSpec]
) -> None:
    for step in (3, 9):
        checkpoint(run_dir / "checkpoints", step)
    back = ["--from-step", "3"]
    for _ in range(2):  # The first one was killed before it saved anything.
        assert "committed steps. The job resumes at step 4" in everstep_run(options=back).output
    checkpoint(run_dir / "checkpoints", 5)
    shutil.rmtree(run_dir / "checkpoints" / "step-000000003-g2")
    for _ in range(2):
        output = everstep_run(options=back).output
        assert "which was rolled back to step 3 earlier. The job resumes at step 6" in output
        assert started[-1].checkpoint.ignore == ("step-000000009-g2",)
    assert "committed steps. The job resumes at step 6" in everstep_run().output
    checkpoint(run_dir / "checkpoints", 7)
    other = everstep_run(options=["--from-step", "5"]).output
    assert "committed steps. The job resumes at step 6" in other


LOCAL = ("checkpoint.local.directory=disk", "checkpoint.local.every_steps=2")


@pytest.fixture
def disk(run_dir: Path) -> Path:
    """The directory for checkpoints on the nodes' disks. The run's journal has those of steps 4, 7
    and 10 there."""
    directory = load(DEMO, LOCAL).checkpoint.under(run_dir).local.directory
    assert directory is not None
    with (run_dir / "journal.jsonl").open("a") as journal:
        for step in (4, 7, 10):
            entry = {"event": "checkpoint", "step": step, "generation": 2, "tier": "local"}
            journal.write("\n" + json.dumps(complete(entry)))
    return Path(directory)


def test_it_goes_on_from_the_disks_of_the_nodes_if_these_have_a_newer_one(
    everstep_run: Callable[..., Result], run_dir: Path, disk: Path, started: list[RunSpec]
) -> None:
    for step in (3, 9):
        checkpoint(run_dir / "checkpoints", step)
    assert "resumes at step 10, from step-000000009-g2.\n" in everstep_run(*LOCAL).output
    newest = checkpoint(disk / "node1", 10)
    assert (
        "resumes at step 11, from step-000000010-g2 on the local disks"
        in everstep_run(*LOCAL).output
    )
    assert started[-1].restart is not None
    assert started[-1].restart.entry.checkpoint == "step-000000010-g2"
    Path(newest.folder, MANIFEST).write_bytes(b"damaged")
    assert "resumes at step 10, from step-000000009-g2.\n" in everstep_run(*LOCAL).output


def test_what_the_nodes_may_have_on_their_disks_is_ignored_if_it_is_too_new(
    everstep_run: Callable[..., Result], run_dir: Path, disk: Path, started: list[RunSpec]
) -> None:
    for step in (3, 9):
        checkpoint(run_dir / "checkpoints", step)
    checkpoint(disk / "node0", 10)
    assert "resumes at step 4" in everstep_run(*LOCAL, options=["--from-step", "3"]).output
    ignored = tuple(f"step-{step:09}-g2" for step in (4, 7, 9, 10))
    assert started[-1].checkpoint.ignore == ignored
    assert "resumes at step 4" in everstep_run(*LOCAL).output
    assert started[-1].checkpoint.ignore == ignored


def test_a_checkpoint_on_the_disks_of_the_nodes_may_be_chosen_if_it_is_whole(
    everstep_run: Callable[..., Result], run_dir: Path, disk: Path, started: list[RunSpec]
) -> None:
    checkpoint(run_dir / "checkpoints", 3)
    for step in (4, 7, 10):
        saved = checkpoint(disk / "node1", step)
    output = everstep_run(*LOCAL, options=["--from-step", "7"]).output
    assert "resumes at step 8, from step-000000007-g2 on the local disks of its nodes" in output
    assert started[0].checkpoint.ignore == ("step-000000010-g2",)
    # The shares of the newest one are on a node that is not here; the manifest of another is lost.
    rewritten(saved, files=())
    Path(disk, "node1", "step-000000004-g2", MANIFEST).unlink()
    for missing in ("4", "10"):
        result = everstep_run(*LOCAL, options=["--from-step", missing])
        assert result.exit_code == 2
        assert "Choose one of these steps: 7, 3" in result.output
    assert len(started) == 1


def test_a_completed_run_says_so(everstep_run: Callable[..., Result], run_dir: Path) -> None:
    (run_dir / "steps.jsonl").write_text(json.dumps({"step": STEPS - 1}))
    (run_dir / "summary.json").write_text('{"outcome": "completed"}')
    before = files(run_dir)
    result = everstep_run()
    assert result.exit_code == 0
    assert f"completed: all {STEPS} steps were already committed" in result.output
    assert {name: files(run_dir)[name] for name in before} == before
    checkpoint(run_dir / "checkpoints", 9)
    again = everstep_run(options=["--from-step", "9"])
    assert "resumes at step 10" in again.output, again.output
    longer = everstep_run(f"train.steps={STEPS + 5}")
    assert longer.exit_code == 2
    assert f"set train.decay_steps to {STEPS}" in longer.output
    longer = everstep_run(f"train.steps={STEPS + 5}", f"train.decay_steps={STEPS}")
    assert longer.exit_code == 0, longer.output
    assert f"has a run with {STEPS} committed steps" in longer.output


@pytest.mark.parametrize(
    ("overrides", "options", "words"),
    [
        (["train.seed=7"], [], "Set train.seed back to 1234. It is 7 now"),
        (["data.kind=mock"], [], f"the run started with (then: {CORPUS}; now:"),
        (["job=other"], [], "has a run of job demo, but this is job other"),
        (["train.steps=9"], [], "train.steps: The value is 9, but the run"),
        ([], ["--new"], "To resume that run, remove --new"),
        ([], ["--from-step", "3"], "There are no checkpoints"),
    ],
)
def test_what_would_mix_two_runs_is_refused_and_changes_nothing(
    everstep_run: Callable[..., Result],
    run_dir: Path,
    started: list[RunSpec],
    overrides: list[str],
    options: list[str],
    words: str,
) -> None:
    before = files(run_dir)
    result = everstep_run(*overrides, options=options)
    assert result.exit_code == 2, result.output
    assert words in result.output
    assert started == []
    assert {name: files(run_dir)[name] for name in before} == before


def test_a_foreign_checkpoint_is_refused_with_what_differs(
    everstep_run: Callable[..., Result], run_dir: Path, tmp_path: Path, started: list[RunSpec]
) -> None:
    shutil.rmtree(run_dir)
    location = tmp_path / "elsewhere"
    there = f"checkpoint.location={location}"
    saved = checkpoint(location, 9)
    assert everstep_run(there).exit_code == 0
    rewritten(saved, settings={**SETTINGS, "train.seed": 5})
    assert "Set train.seed back to 5. It is 1234 now" in everstep_run(there).output
    result = everstep_run(there, "model.hidden_size=32")
    assert "belongs to another model" in result.output
    line = "  embedding.word_embeddings.weight: (256, 64) in the checkpoint, (256, 32) in the model"
    assert line in result.output.splitlines()
    rewritten(saved, format=FORMAT + 1)
    result = everstep_run(there)
    assert result.exit_code == 2
    assert f"has format {FORMAT + 1}, but this version of everstep reads only" in result.output
    assert f"formats up to {FORMAT}" in result.output
    assert len(started) == 1


def test_fewer_steps_than_were_done_need_an_older_checkpoint(
    everstep_run: Callable[..., Result], run_dir: Path, tmp_path: Path, started: list[RunSpec]
) -> None:
    for step in (3, 9):
        checkpoint(run_dir / "checkpoints", step)
    fewer = ("train.steps=9", f"train.decay_steps={STEPS}")
    assert everstep_run(*fewer, options=["--from-step", "3"]).exit_code == 0
    there = f"checkpoint.location={run_dir / 'checkpoints'}"
    elsewhere = ["--run-dir", str(tmp_path / "other")]
    result = everstep_run("train.steps=9", there, options=elsewhere)
    assert result.exit_code == 2
    (line,) = result.output.splitlines()
    newest = run_dir / "checkpoints" / "step-000000009-g2"
    assert f"train.steps: The value is 9, but {newest} was saved after 10 steps" in line
    assert everstep_run(*fewer, there, options=[*elsewhere, "--from-step", "3"]).exit_code == 0
    assert len(started) == 2


@pytest.mark.parametrize(
    ("outcome", "interval", "is_told"),
    [
        ("saved", "5", True),
        ("interrupted", "5", True),
        ("halted", "5", True),
        ("failed", "5", True),
        ("completed", "5", False),
        ("interrupted", "null", False),
    ],
)
def test_a_job_that_ends_too_early_says_how_it_goes_on(
    everstep_run: Callable[..., Result],
    run_dir: Path,
    monkeypatch: pytest.MonkeyPatch,
    outcome: str,
    interval: str,
    is_told: bool,
) -> None:
    ended = RunResult(outcome, "SIGTERM", {})
    monkeypatch.setattr(local, "run_local", lambda _run, _listener: ended)
    result = everstep_run("checkpoint.every_seconds=null", f"checkpoint.every_steps={interval}")
    assert result.exit_code == ExitCode.of(outcome)
    hint = "To resume the run, repeat the command."
    assert (hint in result.output) is is_told


def test_a_new_run_goes_on_without_the_option_that_refuses_it(
    everstep_run: Callable[..., Result], run_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.rmtree(run_dir)
    ended = RunResult("saved", "SIGTERM", {})
    monkeypatch.setattr(local, "run_local", lambda _run, _listener: ended)
    output = everstep_run(options=["--new"]).output
    assert "repeat the command without --new.\n" in output


def test_a_location_out_of_reach_is_one_message(everstep_run: Callable[..., Result]) -> None:
    result = everstep_run("checkpoint.location=nowhere://x")
    assert (result.exit_code, len(result.output.splitlines())) == (2, 1)
    assert "Nothing can be written there (Protocol not known: nowhere)" in result.output


def test_files_without_a_journal_are_no_run_to_go_on_from(
    everstep_run: Callable[..., Result], run_dir: Path
) -> None:
    (run_dir / "journal.jsonl").unlink()
    result = everstep_run()
    assert result.exit_code == 2
    assert "already contains a run (steps.jsonl). Choose another --run-dir" in result.output


@pytest.fixture
def everstep_controller(run_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Result]:
    """Starts a controller, which does not serve but opens the files of the run as a leader does."""

    async def serve(run: RunSpec, _config: object, name: str, *_: object, lingers: bool) -> None:
        clock = job_clock()
        candidate = make_candidate(run, MemoryStore(), name, lambda _entry: None, clock)
        controller = Controller(run.shape, run.devices, run.health, 0.0, create_job=run.create_job)
        candidate._open_recorder(controller).write()

    monkeypatch.setattr(serve_module, "serve_controller", serve)
    monkeypatch.setattr(prepare, "missing", lambda _start: [])

    def start(*overrides: str) -> Result:
        etcd = ("store.kind=etcd", "store.endpoints=[10.0.0.1:2379]")
        settings = [part for each in (*etcd, *overrides) for part in ("--set", each)]
        arguments = ["controller", str(DEMO), *SMALL, *settings, "--run-dir", str(run_dir)]
        return CliRunner().invoke(app, arguments)

    return start


def test_a_controller_on_one_of_many_hosts_refuses_the_same(
    everstep_controller: Callable[..., Result], run_dir: Path
) -> None:
    before = files(run_dir)
    result = everstep_controller("train.seed=7")
    assert (result.exit_code, files(run_dir)) == (2, before)
    assert "Set train.seed back to 1234. It is 7 now" in result.output
    result = everstep_controller("checkpoint.from_step=3")
    assert (result.exit_code, files(run_dir)) == (2, before)
    assert "list the newer checkpoints in checkpoint.ignore" in result.output
    rewritten(checkpoint(run_dir / "checkpoints", 9), settings={**SETTINGS, "train.seed": 5})
    assert "Set train.seed back to 5. It is 1234 now" in everstep_controller().output


def test_a_controller_goes_on_with_the_files_of_a_run_that_ended(
    everstep_controller: Callable[..., Result], run_dir: Path
) -> None:
    (run_dir / "summary.json").write_text('{"outcome": "saved"}')
    with (run_dir / "journal.jsonl").open("a") as journal:
        journal.write(f"\n{json.dumps(complete({'event': 'plan', 'generation': 1}))}\n")
    result = everstep_controller("checkpoint.every_steps=7")
    assert result.exit_code == 0, result.output
    restart = json.loads((run_dir / "journal.jsonl").read_text().splitlines()[-1])
    assert (restart["event"], restart["committed_steps"]) == ("restart", 12)
    assert restart["changed"]["checkpoint.every_steps"] == [None, 7]
    assert not (run_dir / "summary.json").exists()
    assert load(run_dir / "config.yaml").checkpoint.every_steps == 7
    # Another one that leads before there is a plan adds nothing.
    before = files(run_dir)
    everstep_controller("checkpoint.every_steps=7")
    assert files(run_dir) == before


def begun_with(run_dir: Path, *overrides: str) -> None:
    """Make the run one that began with these settings."""
    config = load(DEMO, [*SMALL[1::2], *overrides])
    start = {
        "at": 1.0,
        "event": "start",
        "job": "demo",
        "settings": resume_invariants(config, CORPUS),
    }
    (run_dir / "journal.jsonl").write_text(json.dumps(start) + "\n")
    (run_dir / "config.yaml").unlink()


def test_a_schedule_may_change_where_no_step_has_been_yet(
    everstep_run: Callable[..., Result], run_dir: Path
) -> None:
    wsd = "train.lr_decay_style=WSD"
    begun_with(run_dir, wsd, "train.steps=20")
    assert everstep_run(wsd, "train.steps=100").exit_code == 0
    # Behind the decay that it had at first, and then within the present one.
    for step, longer, code in ((50, 200, 0), (180, 300, ExitCode.REFUSED)):
        (run_dir / "steps.jsonl").write_text(json.dumps({"step": step}) + "\n")
        result = everstep_run(wsd, f"train.steps={longer}")
        assert result.exit_code == code, result.output
    assert "train.decay_steps to 200" in result.output and "--from-step" in result.output


@pytest.mark.parametrize(
    ("setting", "code"),
    [("data.leave_out=[3,13]", 0), ("data.leave_out=[3,12]", 2), ("train.hysteresis=5", 0)],
)
def test_only_what_the_steps_so_far_used_is_compared(
    everstep_run: Callable[..., Result], run_dir: Path, setting: str, code: int
) -> None:
    begun_with(run_dir, "data.leave_out=[3]")
    assert everstep_run("data.leave_out=[3]", setting).exit_code == code


def test_a_vocabulary_keeps_its_padding_at_another_degree(
    everstep_run: Callable[..., Result], run_dir: Path, started: list[RunSpec]
) -> None:
    padded = "model.vocab_size=257", "model.make_vocab_size_divisible_by=128"
    begun_with(run_dir, *padded)
    for _ in range(2):
        assert everstep_run(*padded, "parallel.tensor=1", "parallel.replicas=8").exit_code == 0
        assert started[-1].shape.counts.vocab_rows == 512
        assert softmax_rows(started[-1].settings) == 257
    assert "back to 257 token IDs" in everstep_run(*padded, "model.vocab_size=260").output
    assert everstep_run(*padded, "model.vocab_size=600").exit_code == ExitCode.REFUSED


def test_files_of_another_user_are_refused_before_the_start(run_dir: Path) -> None:
    (run_dir / "steps.jsonl").chmod(0o444)
    user = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
    command = [sys.executable, "-m", "everstep", "run", DEMO, *SMALL, "--run-dir", run_dir]
    done = subprocess.run([*user, *command], capture_output=True, text=True)
    assert done.returncode == ExitCode.REFUSED and "may not write steps.jsonl" in done.stderr


def test_a_location_that_another_job_uses_is_refused(
    everstep_run: Callable[..., Result], tmp_path: Path, started: list[RunSpec]
) -> None:
    other = Owner(str(tmp_path / "saved"), "other", "job other on elsewhere")
    other.claim(print)
    with other.renewed():
        result = everstep_run(f"checkpoint.location={other.folder}")
    assert "in use by job other on elsewhere" in result.output and not started
