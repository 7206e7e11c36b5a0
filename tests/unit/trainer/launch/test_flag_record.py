"""A run's record of its flags: what a start keeps, a rollback undoes, and the views show."""

import json
from unittest.mock import Mock

import pytest
from journals import complete
from typer.testing import CliRunner

from everstep.elastic.config.command_line import with_changes
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.messages import Relaunch
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.run_dir import LOCK, reopen, write_missing
from everstep.trainer.cli.main import app
from everstep.trainer.config.derived_settings import relaunched
from everstep.trainer.config.updated import updated, with_settings
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.launch.starting.prepare import RunRefused, prepare
from everstep.trainer.model.updates import update_to
from everstep.trainer.operations import rollback
from tests.unit.trainer.launch.starting_job import command, fill, job

__all__ = ["job"]

FIRST = "--weight-decay 0.1 --data-path books forum --log-interval 1"
CLEANED = FIRST.replace(" forum", "")


class Run:
    """A run that has saved iterations 10, 20 and 30 with the flags `FIRST`, and was killed."""

    def __init__(self, job):
        self.job, self.generation = job, 1
        command(job, FIRST)
        self.config, run, _ = job.prepare(folder=job.save)
        stage = job.trains(10, 20)
        stage.wait()
        job.saves(stage, 30)
        self.note("resumed", generation=1, step=0)
        write_missing(job.run_dir, run.inputs | {LOCK: b""})
        for iteration in 10, 20, 30:
            fill(job.save, iteration)

    def note(self, event, **fields):
        with (self.job.run_dir / "journal.jsonl").open("a") as journal:
            print(json.dumps(complete({"event": event, **fields})), file=journal)

    def update(self, step, line, *code, is_old=False, settings=()):
        new = with_settings(self.config, {"script.arguments": line.split(), **dict(settings)})
        fields = update_to(f"u{step}", self.config, new).as_journaled()
        if is_old:
            del fields["replaced"]
        changes = [f"the code of {it}" for it in code]
        self.note(
            "update_checked", id=fields["id"], changes=changes, **{"diff": ""} if is_old else {}
        )
        self.note("update_applied", step=step, **fields)

    def start(self, line, *, trains=True, relaunch=None, **load):
        """Launch again, and return the job as the ranks get it."""
        job = self.job
        command(job, line)
        prepared = job.prepare(**{"folder": job.save} | load)
        if relaunch:
            config = relaunched(prepared.config, relaunch)
            prepared = prepare(config, (), job.run_dir, Role.launcher(config, Existing.RESUME))
        self.config, run, found = prepared
        self.said = found.describe(job.run_dir)
        reopen(job.run_dir)
        write_missing(job.run_dir, run.inputs)
        fields = json.loads(encode_entry(run.restart.entry))
        self.note(**fields, obstacles={"hooks": self.config.megatron.why_no_hooks or ""})
        if trains:
            self.generation += 1
            self.note("plan", generation=self.generation, resume_step=found.iteration)
            self.note("resumed", generation=self.generation, step=found.iteration)
        return updated(self.config, run.shape.megatron.update)

    def flags(self, line, **options):
        return " ".join(self.start(line, **options).script.arguments)

    def ask(self, words, code=0):
        name, *rest = words.split()
        result = CliRunner().invoke(app, [name, str(self.job.run_dir), *rest])
        assert code in (None, result.exit_code), (result.output, result.exception)
        return " ".join(result.output.split())

    def changes(self):
        status = json.loads(self.ask("status --json", None))
        return {it["iteration"]: it["changes"] for it in status["flag_changes"]}


@pytest.fixture
def run(job):
    return Run(job)


@pytest.mark.parametrize(
    ("before", "after", "edited", "result"),
    [
        ("--a 1 --b 1", "--a 2 --b 1", "--a 1 --b 3 --c", "--a 2 --b 3 --c"),
        ("--a 1 --b 1", "--a 2 --b 2", "--b 1 --a 3", "--b 2 --a 3"),
        ("--a 1 --b 1", "--a 2 --b 1", "--b 1", "--b 1"),
        ("--a 1 --b", "--a 1", "--a=1 --b --c", "--a=1 --c"),
        ("--a 1", "--a 1 --b 2", "--a 1 --b 3", "--a 1 --b 3"),
        ("--a 1 --a 2", "--a 3", "--a 1 --a 2 --b", "--a 3 --b"),
        ("--a 1", "--b --a 1", "x.yaml --a 1", "x.yaml --b --a 1"),
        ("--set m.a=1 --b", "--set m.a=2 m.c=2 --b", "--set m.a=1 --d", "--set m.a=2 m.c=2 --d"),
        ("--set m.a=1", "--set m.a=1 --b", "--set m.a=1 m.c=3", "--set m.a=1 m.c=3 --b"),
    ],
)
def test_an_edit_wins_over_an_update_only_in_its_own_flag(before, after, edited, result):
    merged = with_changes(edited.split(), before.split(), after.split())
    if "--set" in result or "yaml" in result:
        assert merged == result.split()
    assert sorted(" ".join(["", *merged]).split(" --")) == sorted(f" {result}".split(" --"))


@pytest.mark.parametrize("is_old", [False, True])
def test_updates_outlast_several_edits_of_other_flags(run, is_old):
    run.update(12, CLEANED, is_old=is_old)
    run.update(25, CLEANED.replace("0.1", "0.2"), is_old=is_old)
    edited = FIRST.replace("interval 1", "interval 5")
    assert run.flags(edited) == "--weight-decay 0.2 --data-path books --log-interval 5"
    assert "--weight-decay: 0.1 -> 0.2; --data-path: books forum -> books" in run.said
    edited = edited.replace("0.1", "0.3")
    assert run.flags(edited) == "--weight-decay 0.3 --data-path books --log-interval 5"
    assert "Your edits apply (--weight-decay: 0.2 -> 0.3)" in run.said
    assert run.changes() == {
        13: ["--data-path: books forum -> books"],
        26: ["--weight-decay: 0.1 -> 0.2"],
        31: ["--weight-decay: 0.2 -> 0.3", "--log-interval: 1 -> 5"],
    }


def test_an_edit_counts_although_its_first_launch_never_reached_the_journal(run):
    run.update(12, CLEANED)
    command(run.job, edited := FIRST.replace("0.1", "0.3"))
    inputs = run.job.prepare(folder=run.job.save).run.inputs
    reopen(run.job.run_dir)
    write_missing(run.job.run_dir, inputs)
    assert run.flags(edited) == edited.replace(" forum", "")


def test_launches_that_fail_or_only_rename_logs_are_no_changes(run):
    run.start(f"{FIRST} --mistyped", trains=False)
    run.start(f"{FIRST} --tensorboard-dir tuesday")
    assert run.changes() == {}


def test_a_new_experiment_empties_the_record_once_it_has_trained(run):
    run.update(12, CLEANED)
    run.note("restart")
    assert run.flags(FIRST, trains=False) == CLEANED
    run.note("restart", at=1.0)
    run.note("plan", generation=2, resume_step=0)
    run.note("resumed", generation=2, step=0)
    assert run.changes() == {} and History(run.job.run_dir).update is None


def test_what_follows_from_an_updated_flag_yields_to_the_ranks(run):
    run.update(12, f"{FIRST} --train-iters 200", settings={"train.steps": 200})
    assert run.start(f"{FIRST} --fp16", trains=False).train.steps == 200
    run.note("finish", outcome="interrupted", unconfirmed=True)
    corrected = Relaunch("its ranks have found other steps", json.dumps(run.job.settings))
    job = run.start(f"{FIRST} --fp16", relaunch=corrected)
    assert job.train.steps == 100 and "--train-iters" in job.script.arguments


def test_an_update_that_does_not_fit_the_new_job_is_named(run):
    run.update(12, CLEANED, settings={"parallel.min_replicas": 4})
    run.job.settings["parallel"]["replicas"] = 2
    run.job.settings["script"]["world_size"] = 4
    with pytest.raises(RunRefused, match=r"books; parallel.min_replicas=4\) do not fit"):
        run.start(FIRST)


def test_an_earlier_ckpt_step_drops_only_the_later_updates(run):
    run.update(12, CLEANED)
    run.update(25, CLEANED.replace("0.1", "9"))
    assert run.flags(FIRST, step=20) == CLEANED
    assert "undone (--weight-decay: 9 -> 0.1)" in run.said


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(("line", "load"), [(FIRST, {"step": 20}), ("--data-path boks", {})])
def test_a_launch_that_never_trains_takes_no_update_away(run, line, load, is_old):
    run.update(25, CLEANED, is_old=is_old)
    assert "--data-path books --log" not in run.flags(line, trains=False, **load)
    assert run.flags(FIRST) == CLEANED and "resumes after iteration 30" in run.said
    assert run.changes() == {26: ["--data-path: books forum -> books"]}


def test_a_rollback_past_an_update_changes_nothing_until_the_user_chooses(run):
    run.update(5, CLEANED)
    run.update(14, CLEANED.replace("0.1", "9"), "model.py")
    # The newest checkpoint up to iteration 17 is from before the second update.
    refusal = run.ask("rollback --to 17", ExitCode.REFUSED)
    assert "(--weight-decay: 0.1 -> 9; the code of model.py)" in refusal
    assert "resumes after iteration 30" in (run.start(FIRST, trains=False) and run.said)
    run.ask("rollback --to 20")
    run.ask("rollback --to 17 --undo-updates")
    assert run.flags(FIRST) == CLEANED
    assert run.changes() == {6: ["--data-path: books forum -> books"], 11: ["the code of model.py"]}


def test_a_kept_update_begins_where_the_rollback_ends(run):
    run.update(25, CLEANED)
    run.ask("rollback --to 10 --keep-updates")
    assert run.flags(FIRST) == CLEANED
    assert "changed from iteration 11: --data-path: books forum -> books" in run.ask("status", None)


def test_a_running_job_is_not_rolled_back_if_its_updates_cannot_be_undone(run, monkeypatch):
    run.update(25, CLEANED)
    (run.job.run_dir / LOCK).unlink()
    monkeypatch.setattr(rollback, "RunningJob", running := Mock())
    monkeypatch.setattr(rollback, "update_job", update := Mock(return_value=ExitCode.FAILED))
    assert "Stop the job" in run.ask("rollback --to 20 --undo-updates", ExitCode.REFUSED)
    request = update.call_args.args[1]
    assert " ".join(request.arguments) == FIRST and request.replaces_all and request.keeps_code
    running.return_value.request.assert_not_called()


@pytest.mark.parametrize("iteration", [0, 3])
def test_a_running_job_keeps_its_updates_if_it_could_not_go_back(run, monkeypatch, iteration):
    run.update(5, CLEANED)
    (run.job.run_dir / LOCK).unlink()
    monkeypatch.setattr(rollback, "RunningJob", running := Mock(side_effect=AssertionError))
    refusal = run.ask(f"rollback --to {iteration} --undo-updates", ExitCode.REFUSED)
    assert "Iterations to return to: 0 (the run's start), 10, 20, 30." in refusal
    running.assert_not_called()


def test_a_failed_attempt_without_hooks_leaves_the_record_as_it_was(run):
    run.update(12, CLEANED, settings={"train.batch_tolerance": 0.25})
    run.start(FIRST, trains=False)
    before = read_config(run.job.run_dir)
    attempt = Relaunch("with everstep's hooks, it fails", error="it fails")
    for _ in range(2):
        assert run.flags(FIRST, relaunch=attempt) == CLEANED
    assert read_config(run.job.run_dir)["megatron"]["why_not"]["hooks"], "while it runs"
    run.note("finish", outcome="halted")
    assert read_config(run.job.run_dir) == before
    assert run.changes() == {13: ["--data-path: books forum -> books"]}
    run.ask("rollback --to 20 --skip 22")
    job = run.start(FIRST)
    assert " ".join(job.script.arguments) == CLEANED and job.train.batch_tolerance == 0.25


def test_no_view_shows_a_secret_that_the_flags_once_had(run, tmp_path):
    secrets = "first-made-up-key", "second'made-up-key", "third-made-up-key"
    run.start(f"{FIRST} --wandb-api-key {secrets[0]}")
    run.update(31, f"{CLEANED} --wandb-api-key {secrets[1]}")
    shown = run.ask("rollback --to 20", ExitCode.REFUSED)
    run.start(f"{FIRST} --wandb-api-key {secrets[2]}", trains=False)
    shown += run.said + run.ask("status --verbose", None) + run.ask("status --json", None)
    run.ask(f"report --output {tmp_path}/report.html")
    report = (tmp_path / "report.html").read_text()
    assert "made-up-key" not in shown + report
    assert "--wandb-api-key [redacted] is added" in report


def test_the_report_shows_a_changed_number_of_a_fork_but_no_changed_text(run, tmp_path):
    run.start(f"{FIRST} --door hush --focus 2")
    run.update(31, f"{FIRST} --door hushed --focus 3 --gate hush --no-gates --lr-decay-style WSD")
    run.ask(f"report --output {tmp_path}/report.html")
    report = (tmp_path / "report.html").read_text()
    changes = "--door: [redacted]", "--focus: 2 -&gt; 3", "--gate [redacted] is added"
    assert all(it in report for it in (*changes, "--no-gates is added", "WSD is added"))
    assert "hush" not in report


def test_undoing_an_update_keeps_a_secret_out_of_the_journal(run):
    line = f"{FIRST} --hf-token made-up-token"
    run.start(line)
    run.update(14, line.replace(" forum", ""))
    run.update(25, line.replace(" forum", "").replace("0.1", "9"))
    run.ask("rollback --to 20 --undo-updates")
    undo = (run.job.run_dir / "journal.jsonl").read_text().splitlines()[-1]
    assert "--hf-token" in undo and "made-up-token" not in undo
    assert run.flags(line) == line.replace(" forum", "")
