"""The job that a command gets. What a read finds in its script is given here."""

import errno

import pytest
import yaml
from msgspec.structs import replace

from everstep.trainer.config.errors import InputRefused
from everstep.trainer.launch.reading import flags as megatron_flags
from everstep.trainer.launch.reading import script_command
from everstep.trainer.launch.reading.flags import Flags, without_hooks
from everstep.trainer.launch.reading.hints import job_code
from everstep.trainer.launch.reading.read_job import load_job_file
from everstep.trainer.launch.reading.script_command import Launch
from everstep.trainer.launch.reading.script_job_file import job_file
from everstep.trainer.model.in_subprocess import Inconclusive, refusal_for
from everstep.trainer.script import code_archive
from tests.run_settings import write_settings

TRAIN = {"steps": 100, "global_batch_size": 8, "micro_batch_size": 1, "seq_length": 8}


class Machine:
    """A host with 8 GPUs and a script with --save. Reading it raises `refusal`, if there is one."""

    def __init__(self, folder):
        self.folder, self.save, self.script = folder, folder / "save", folder / "pretrain.py"
        self.refusal, self.missing = None, ""
        self.why_no_hooks, self.found = "", {}
        self.script.write_text("import megatron")

    def sections(self):
        if self.refusal:
            raise self.refusal
        return {
            "parallel": {"tensor": 2, "pipeline": 1, "replicas": 4},
            "train": dict(TRAIN),
            "checkpoint": {"location": str(self.save), "every_steps": 10},
        }

    def read_flags(self, script):
        if self.why_no_hooks:
            return replace(without_hooks(script, self.why_no_hooks), own_save=str(self.save))
        own = {"script": {"world_size": 8}, "megatron": dict(self.found)}
        return Flags(self.sections() | own, [], (), (), self.missing)

    def launch(self, *overrides, **options):
        return Launch(self.script, (), 8, overrides=overrides, **options)

    def written(self, *overrides, **options):
        launch = self.launch(*overrides, is_dry_run=True, **options)
        (path := self.folder / "job.yaml").write_text(job_file(launch.job()))
        return path

    def has_run(self, run_dir, settings):
        run_dir.mkdir(parents=True)
        (run_dir / "steps.jsonl").write_text('{"step": 0}\n')
        write_settings(run_dir / "config.yaml", yaml.safe_dump(settings))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    machine = Machine(tmp_path)
    for module in script_command, megatron_flags:
        monkeypatch.setattr(module, "read_flags", machine.read_flags)
    yield machine
    code_archive.release()


@pytest.mark.parametrize("setting", ["rerun.on_correct_result=rollback", "data.leave_out=[5]"])
def test_skips_are_refused_for_a_script_that_cannot_skip(machine, setting):
    machine.found = {"why_not": {"skips": "its loop lacks the flag"}}
    with pytest.raises(ValueError, match=r"cannot skip .* because its loop lacks the flag"):
        machine.written(setting)


def test_a_missing_package_is_named_and_left_to_the_script(machine):
    machine.missing = "Megatron needs Transformer Engine"
    job = machine.launch().job()
    assert job.notes == ["On this machine, Megatron needs Transformer Engine."]
    assert not job.config.megatron.why_no_hooks


def test_a_job_file_is_refused_where_its_script_can_only_be_restarted(machine):
    path, machine.why_no_hooks = machine.written(), "the installed Megatron lacks train_step"
    with pytest.raises(ValueError, match="could only be restarted, because the installed"):
        job_code(load_job_file(path))


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_an_io_error_costs_the_hooks_but_writes_no_job_file(machine, is_wrapped):
    stale, wrapper = OSError(errno.ESTALE, "Stale file handle"), RuntimeError("no tokenizer")
    wrapper.__context__ = stale
    machine.refusal = refusal_for(wrapper if is_wrapped else stale, str(stale))
    assert "Stale file handle" in machine.launch().job().config.megatron.why_no_hooks
    with pytest.raises(InputRefused, match=r"Stale file handle\n.* level `restarts`"):
        machine.written()


@pytest.mark.parametrize("number", [errno.ENOTCONN, errno.ESHUTDOWN, errno.EREMOTEIO])
def test_an_outage_that_a_library_wraps_is_inconclusive(number):
    wrapper = RuntimeError("no tokenizer")
    wrapper.__cause__ = OSError(number, "the storage has failed")
    assert isinstance(refusal_for(wrapper, "no tokenizer"), Inconclusive)


def test_settings_that_need_hooks_are_refused_for_a_job_without_any(machine):
    machine.why_no_hooks = "everstep has a bug"
    with pytest.raises(ValueError, match=r"cannot skip .* everstep has a bug"):
        machine.launch("data.leave_out=[5]").job()


def test_a_failed_read_takes_its_hint_from_the_job_file_or_the_run(machine):
    path = machine.written()
    config = machine.launch().job().config
    machine.has_run(machine.save / "run", config.model_dump(mode="json"))
    machine.refusal = Inconclusive("the pool's files are missing")
    code_archive.release()
    assert machine.launch(run_dir=machine.save / "run").job().config == config
    assert code_archive.current().start.is_guessed
    code_archive.release()
    job_code(load_job_file(path))
    assert code_archive.current().start.is_guessed


def test_a_job_that_loses_its_hooks_finds_the_run_in_its_save(machine):
    config = machine.launch().job().config
    machine.why_no_hooks = "everstep has a bug"
    assert machine.launch().job().run_dir is None
    machine.has_run(machine.save / "run", config.model_dump(mode="json"))
    assert machine.launch().job().run_dir == machine.save / "run"


def test_a_failed_read_of_a_bridge_recipe_finds_the_run_by_its_override(machine):
    launch = Launch(machine.script, (f"checkpoint.save={machine.save}",), 8)
    config = launch.job().config
    machine.has_run(machine.save / "run", config.model_dump(mode="json"))
    machine.refusal = Inconclusive("the pool's files are missing")
    code_archive.release()
    assert launch.job().config == config


def test_the_command_line_gives_no_hooks_to_a_job_that_was_set_up_without_any(machine, monkeypatch):
    def read(script):
        if script.path == str(machine.script):
            raise Inconclusive("the pool's files are missing")
        return machine.read_flags(script)

    monkeypatch.setattr(script_command, "read_flags", read)
    machine.script.write_text("import megatron.training")
    assert machine.launch().job().config.parallel.tensor == 2
    plain = machine.launch("megatron.resume_arguments=--resume").job().config
    assert plain.megatron.why_no_hooks
    machine.has_run(machine.save / "run", plain.model_dump(mode="json"))
    assert machine.launch(run_dir=machine.save / "run").job().config.megatron.why_no_hooks


def test_a_refusal_that_only_quotes_an_io_error_stands(machine):
    machine.refusal = refusal_for(ValueError(), "OSError: [Errno 2] is an example")
    with pytest.raises(InputRefused, match="is an example"):
        machine.launch().job()


def test_the_file_of_a_dry_run_is_the_commands_job(machine):
    own = "job=mine", "health.lease_seconds=9"
    assert load_job_file(machine.written(*own)) == machine.launch(*own).job().config


def test_a_sign_of_trouble_lowers_the_dry_runs_level_unless_the_user_overrules_it(machine):
    machine.found = {"sign_of_trouble": "the script changes save_checkpoint; register its state"}
    path, trusted = machine.written(), "megatron.protection=trusted"
    assert "protection: restarts" in path.read_text()
    assert "To raise it, register its state." in path.read_text()
    assert not load_job_file(path, [trusted]).megatron.without_snapshots
    assert "although the script changes save_checkpoint." in machine.written(trusted).read_text()
