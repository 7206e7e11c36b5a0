"""Reading a script decides its level of protection, and never trains."""

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.gpu.stock_megatron.oracle import FOCAL
from tests.megatron.support.jobs import run_job

pytestmark = pytest.mark.chaos

OWN_COPY = """
copy = {"__name__": "own_loop", "__package__": "megatron.training"}
sys.modules["own_loop"] = training
exec(inspect.getsource(training), copy)
megatron.training.pretrain = training.pretrain = copy["pretrain"]
"""
WRAPS_SAVING = """
save = training.save_checkpoint
training.save_checkpoint = lambda *some, **named: (save(*some, **named), average.save())
"""


def dry_run(folder, change, flags="", patches=()):
    (script := folder / "train.py").write_text(
        "import inspect, runpy, sys, megatron.training\nfrom megatron.training import training\n"
        f"{change}\nrunpy.run_path({str(FOCAL)!r}, run_name='__main__')"
    )
    given = SMALL, LOCAL_LAYERS, "--save saved --save-interval 1", flags
    run = run_job(folder, *given, script=script, options="--dry-run", patches=patches).run
    assert not (folder / "saved").exists()
    return run


def test_a_pretrain_without_a_module_gets_restarts_and_a_warning_without_load(tmp_path):
    said = dry_run(tmp_path, OWN_COPY).output
    assert "protection: restarts" in said and "because the script has its own training" in said
    assert "unless --save and --load name the same directory" in said


def test_invalid_flags_are_refused_also_for_an_own_loop(tmp_path):
    run = dry_run(tmp_path, OWN_COPY, "--fp16 --bf16")
    assert run.exit_code == 2 and "validate_args" in run.output, run.output


def remove_a_name():
    from megatron.training import training

    del training.checkpoint_and_decide_exit


def test_a_fork_without_a_name_that_every_job_needs_gets_restarts(tmp_path):
    said = dry_run(tmp_path, "", patches=[remove_a_name]).output
    assert "protection: restarts" in said and "checkpoint_and_decide_exit" in said


def test_a_script_that_saves_more_is_told_to_register_its_state(tmp_path):
    said = dry_run(tmp_path, WRAPS_SAVING).output
    assert "protection: restarts" in said and "why_not" not in said
    assert "To raise it, pass that state to everstep.register_state" in said


def test_a_script_that_insists_on_a_gpu_keeps_its_level(tmp_path):
    lines = "import torch\nassert torch.cuda.is_available()\nprint(3 % torch.cuda.device_count())"
    said = dry_run(tmp_path, lines).output
    assert "protection: " in said and "protection: restarts" not in said
    assert "Each recovery waits" not in said


def test_a_script_that_computes_on_a_gpu_only_if_there_is_one_keeps_its_level(tmp_path):
    lines = "import torch\ntorch.zeros(1, device='cuda' if torch.cuda.is_available() else 'cpu')"
    said = dry_run(tmp_path, lines).output
    assert "protection: " in said and "protection: restarts" not in said


def test_an_error_of_everstep_in_the_read_is_shown_as_such_and_costs_the_hooks(tmp_path):
    lines = """
def pretrain(*args, plain=megatron.training.pretrain, **kwargs):
    del training.get_args().moe_use_upcycling
    plain(*args, **kwargs)
megatron.training.pretrain = pretrain
"""
    said = dry_run(tmp_path, lines).output
    assert "protection: restarts" in said
    assert "a bug of everstep's" in said and "adapter/derivation.py" in said
