"""Which loop a command gets. What Megatron and everstep read from its script is given here."""

import errno
import json
from pathlib import Path

import pytest
import yaml
from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.launch import loop_choice, script_command, written_job
from everstep.trainer.launch.megatron.flags import Flags, without_hooks
from everstep.trainer.launch.script_command import Launch
from everstep.trainer.launch.script_job_file import job_file
from everstep.trainer.launch.written_job import Use, load_for
from everstep.trainer.model.in_subprocess import Inconclusive, refusal_for
from everstep.trainer.own_loop.launch import script_job
from everstep.trainer.own_loop.launch.script_job import Read
from everstep.trainer.script import code_archive
from tests.run_settings import write_settings

RELEASED_RUN = Path(__file__).parents[3] / "released/3005860/megatron/runs/focal"
TRAIN = {"steps": 100, "global_batch_size": 8, "micro_batch_size": 1, "seq_length": 8}


class Machine:
    """A host with 8 GPUs and a script with --save. `refusals` are those of each loop."""

    def __init__(self, folder):
        self.folder, self.save, self.script = folder, folder / "save", folder / "pretrain.py"
        self.gpus, self.refusals, self.missing, self.load = 8, {}, "", {}
        self.why_no_hooks, self.found = "", {}
        self.script.write_text("import megatron")

    def sections(self, loop):
        if loop in self.refusals:
            refusal = self.refusals[loop]
            raise refusal if isinstance(refusal, ModelRefused) else ModelRefused(refusal)
        return {
            "parallel": {"tensor": 2, "pipeline": 1, "replicas": 4},
            "train": dict(TRAIN),
            "checkpoint": {"location": str(self.save), "every_steps": 10},
        }

    def read_flags(self, script):
        if self.why_no_hooks:
            return replace(without_hooks(script, self.why_no_hooks), own_save=str(self.save))
        own = {"script": {"world_size": 8}, "megatron": {"load": self.load, **self.found}}
        return Flags(self.sections("megatron") | own, [], (), (), self.missing)

    def read_script(self, _script):
        model = {"vocab_size": 64, "provider": "__main__:model"}
        settings = self.sections("everstep") | {"model": model}
        settings["train"]["weight_decay"] = 0.1
        return Read(settings, [])

    def launch(self, *overrides, **options):
        return Launch(self.script, (), 8, overrides=overrides, **options)

    def loop(self, *overrides, **options):
        code_archive.release()
        return self.launch(*overrides, **options).job().config.script.loop

    def written(self, *overrides, **options):
        launch = self.launch(*overrides, is_dry_run=True, **options)
        (path := self.folder / "job.yaml").write_text(job_file(launch.job(), launch))
        return path

    def has_run(self, run_dir, settings):
        run_dir.mkdir(parents=True)
        (run_dir / "steps.jsonl").write_text('{"step": 0}\n')
        write_settings(run_dir / "config.yaml", yaml.safe_dump(settings))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    machine = Machine(tmp_path)
    monkeypatch.setattr(loop_choice, "count_accelerators", lambda: machine.gpus)
    monkeypatch.setattr(script_job, "read_script", machine.read_script)
    for module in script_command, written_job:
        monkeypatch.setattr(module, "read_flags", machine.read_flags)
        monkeypatch.setattr(module, "try_own_loop", machine.read_script)
    yield machine
    code_archive.release()


def test_the_default_is_megatrons_loop_on_gpus_and_in_a_dry_run(machine):
    assert machine.loop() == machine.loop("health.lease_seconds=9", "job=mine") == "megatron"
    assert machine.loop(loop="everstep") == "everstep"
    machine.gpus = 0
    assert (machine.loop(), machine.loop(is_dry_run=True)) == ("everstep", "megatron")


@pytest.mark.parametrize(
    "setting",
    [
        "model.check=false",
        "train.steps=7",
        "train.weight_decay=0",  # The default of the setting, but not the value of the flag.
        "train.dtype=float64",
        "checkpoint.location=/elsewhere",
        "cluster.share_gpus=gloo",
    ],
)
def test_a_setting_that_only_eversteps_loop_has_chooses_it(machine, setting):
    assert machine.loop(setting) == machine.loop(setting, is_dry_run=True) == "everstep"


@pytest.mark.parametrize(
    ("kind", "slot", "loop"),
    [("skip_collective", 0, "everstep"), ("sigkill", 0, "megatron"), ("sigkill", 9, "megatron")],
)
def test_so_does_a_fault_that_only_eversteps_loop_has(machine, kind, slot, loop):
    fault = {"at_step": 1, "phase": "forward", "kind": kind, "target": {"replica": 0, "slot": slot}}
    (faults := machine.folder / "faults.yaml").write_text(json.dumps([fault]))
    assert machine.loop(faults=faults) == loop


def test_a_run_that_has_begun_stays_on_its_loop(machine):
    assert machine.loop(run_dir=RELEASED_RUN) == "everstep"
    machine.has_run(machine.save / "run", {"script": {"loop": "megatron"}})
    machine.gpus = 0
    assert machine.loop() == "megatron"


def test_a_released_run_in_save_stays_on_eversteps_loop(machine):
    machine.has_run(machine.save / "run", {"script": {"path": "pretrain.py"}})
    assert machine.loop() == machine.loop(is_dry_run=True) == "everstep"


@pytest.mark.parametrize(
    "setting", ["rerun.on_correct_result=skip_batch", "spike.window=64", "data.leave_out=[5]"]
)
def test_a_setting_for_spikes_keeps_only_a_begun_run_on_eversteps_loop(machine, setting):
    assert machine.loop(setting) == "megatron"
    machine.has_run(machine.save / "run", {"script": {"loop": "everstep"}})
    assert machine.loop(setting) == "everstep"


@pytest.mark.parametrize("setting", ["rerun.on_correct_result=rollback", "data.leave_out=[5]"])
def test_skips_are_refused_for_a_script_that_cannot_skip(machine, setting):
    machine.found = {"why_no_skips": "its loop lacks the flag"}
    with pytest.raises(ValueError, match=r"cannot skip .* because its loop lacks the flag"):
        machine.written(setting, loop="megatron")


def test_eversteps_checkpoints_in_save_choose_its_loop(machine):
    (machine.save / CheckpointId(9, 1).folder).mkdir(parents=True)
    assert machine.loop(run_dir=machine.folder / "new") == "everstep"


@pytest.mark.parametrize("flag", ["folder", "pretrained"])
def test_and_so_do_those_that_give_the_first_weights(machine, flag):
    machine.load = {flag: str(machine.folder / "nothing")}
    assert machine.loop() == "megatron"
    machine.load = {flag: str(RELEASED_RUN / "checkpoints")}
    assert machine.loop() == "everstep"


def test_a_missing_package_chooses_eversteps_loop_only_if_that_accepts_the_job(machine):
    machine.missing = "Megatron needs Transformer Engine"
    assert (machine.loop(), machine.loop(is_dry_run=True)) == ("everstep", "megatron")
    machine.refusals["everstep"] = "no dropout"
    assert machine.loop() == "megatron"


def test_a_script_that_megatrons_loop_refuses_gets_eversteps_or_that_refusal(machine):
    machine.refusals["megatron"] = "megatron-core is too old"
    assert machine.loop() == "everstep"
    machine.refusals["everstep"] = "no dropout"
    with pytest.raises(ModelRefused, match=r"^megatron-core is too old$"):
        machine.loop()


def test_a_name_that_megatron_lacks_never_changes_the_loop(machine):
    machine.why_no_hooks = "the installed Megatron lacks train_step"
    assert machine.loop() == "megatron"
    assert "fallback" not in machine.written().read_text()
    machine.has_run(machine.save / "run", {"script": {"path": "pretrain.py"}})
    assert machine.loop() == "everstep"


def test_every_start_is_warned_that_gets_eversteps_loop_without_naming_it(machine):
    assert "# WARNING: THIS JOB DOES NOT TRAIN AS" in machine.written("train.steps=7").read_text()
    assert not machine.launch().job().warning
    assert not machine.launch(loop="everstep").job().warning
    assert "began on it" in machine.launch(run_dir=RELEASED_RUN).job().warning
    machine.gpus = 0
    assert "this machine has no GPUs" in machine.launch().job().warning


def test_a_job_file_is_refused_where_its_script_can_only_be_restarted(machine):
    path, machine.why_no_hooks = machine.written(), "the installed Megatron lacks train_step"
    with pytest.raises(ValueError, match="could only be restarted, because the installed"):
        load_for(Use(trains=True), path, [])


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_an_io_error_does_not_decide_the_loop(machine, is_wrapped):
    stale, wrapper = OSError(errno.ESTALE, "Stale file handle"), RuntimeError("no tokenizer")
    wrapper.__context__ = stale
    machine.refusals["megatron"] = refusal_for(wrapper if is_wrapped else stale, str(stale))
    assert "Stale file handle" in machine.launch().job().config.megatron.why_no_hooks
    with pytest.raises(ModelRefused, match=r"Stale file handle\n.* level `restarts`"):
        machine.written()


@pytest.mark.parametrize("number", [errno.ENOTCONN, errno.ESHUTDOWN, errno.EREMOTEIO])
def test_an_outage_that_a_library_wraps_is_inconclusive(number):
    wrapper = RuntimeError("no tokenizer")
    wrapper.__cause__ = OSError(number, "the storage has failed")
    assert isinstance(refusal_for(wrapper, "no tokenizer"), Inconclusive)


def test_settings_that_need_hooks_do_not_move_a_job_without_any_to_eversteps_loop(machine):
    machine.why_no_hooks = "everstep has a bug"
    with pytest.raises(ModelRefused, match=r"cannot skip .* everstep has a bug"):
        machine.loop("data.leave_out=[5]")


def test_a_failed_read_takes_its_hint_from_the_job_file_or_the_run(machine):
    path = machine.written()
    config = machine.launch().job().config
    machine.has_run(machine.save / "run", config.model_dump(mode="json"))
    machine.refusals["megatron"] = Inconclusive("the pool's files are missing")
    code_archive.release()
    assert machine.launch(run_dir=machine.save / "run").job().config == config
    assert code_archive.current().start.is_guessed
    assert load_for(Use(trains=True), path, []).parallel == config.parallel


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
    machine.refusals["megatron"] = Inconclusive("the pool's files are missing")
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


def test_a_refusal_that_only_quotes_an_io_error_decides_the_loop(machine):
    machine.refusals["megatron"] = refusal_for(ValueError(), "OSError: [Errno 2] is an example")
    assert machine.loop() == "everstep"


def test_the_file_of_a_dry_run_falls_back_to_the_job_that_eversteps_loop_would_have(machine):
    own = "job=mine", "health.lease_seconds=9"
    path, trains = machine.written(*own), Use(trains=True)
    assert "'s loop" not in path.read_text()
    on_gpus = load_for(trains, path, [])
    assert on_gpus.on_megatron_loop and not on_gpus.script.fallback
    assert load_for(Use(), path, ["train.steps=7"]).train.weight_decay == 0.1
    assert not load_for(Use(option="--svg"), path, []).on_megatron_loop
    machine.gpus = 0
    assert load_for(Use(), path, []).on_megatron_loop
    assert load_for(trains, path, []) == machine.launch(*own).job().config


def test_the_file_of_a_dry_run_with_the_option_keeps_its_loop(machine):
    path, machine.gpus = machine.written(loop="megatron"), 0
    assert load_for(Use(trains=True), path, []).on_megatron_loop


def test_a_sign_of_trouble_lowers_the_dry_runs_level_unless_the_user_overrules_it(machine):
    machine.found = {"sign_of_trouble": "the script changes save_checkpoint; register its state"}
    path, trusted = machine.written(), "megatron.protection=trusted"
    assert "protection: restarts" in path.read_text()
    assert "To raise it, register its state." in path.read_text()
    assert not load_for(Use(trains=True), path, [trusted]).megatron.without_snapshots
    assert "although the script changes save_checkpoint." in machine.written(trusted).read_text()
