"""To a script with its own initialization and state, a recovery is a resume."""

from pathlib import Path

import pytest

from tests.gpu.megatron_loop.jobs import check_same_bits, kill, run_job
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED

SCRIPT = Path(__file__).with_name("pretrain_own_state.py")
FLAGS = SMALL, TUNED, LOCAL_LAYERS, "--eval-iters 0 --train-iters 8"
SAVES = "--save saved --load saved --ckpt-format torch --save-interval"


def recovered(folder, *flags, **options):
    faults = [kill(7, "backward", heal_at_step=0)]
    return run_job(folder, *FLAGS, *flags, gpus=1, script=SCRIPT, faults=faults, **options)


def test_a_recovery_keeps_the_scripts_weights_state_and_save_folder(stock, tmp_path):
    job = recovered(tmp_path, SAVES, "4")
    check_same_bits(job, stock(*FLAGS, script=SCRIPT, with_everstep=True))
    _, recovery = job.entries("plan")
    assert recovery["state_source"] != "checkpoint"
    for place in "loaded", "set-up":
        assert (tmp_path / f"{place}-{recovery['resume_step']}").exists()
    (folder,) = (tmp_path / "saved").iterdir()
    assert len([*folder.glob("iter_*")]) == 2


@pytest.mark.chaos
def test_an_added_entry_is_restored_around_transformer_engines_adam(stock, tmp_path):
    job = recovered(tmp_path, transformer_engine=True)
    assert job.entries("plan")[-1]["snapshot"] is not None
    check_same_bits(job, stock(*FLAGS, script=SCRIPT, with_everstep=True, transformer_engine=True))


def load_only_once():
    """A planted bug: what the script overwrites after the restore stays overwritten."""
    from everstep.trainer.megatron_loop.snapshots.resume import Resume

    Resume._repair = lambda *_: None


@pytest.mark.chaos
def test_the_checksums_alone_catch_reset_weights(stock, tmp_path):
    job = recovered(tmp_path, SAVES, "100", patches=[load_only_once])
    reason = job.entries("recovery_checked")[0]["reason"]
    assert "word_embeddings.weight lacks the snapshot's checksum" in reason
    assert job.entries("plan")[-1]["resume_step"] == 0
    check_same_bits(job, stock(*FLAGS, script=SCRIPT, with_everstep=True))


def register_nothing():
    import everstep

    everstep.register_state = lambda *_: None


@pytest.mark.chaos
def test_a_script_that_wraps_loading_and_registers_nothing_gets_no_snapshots(stock, tmp_path):
    job = recovered(tmp_path, SAVES, "100", patches=[register_nothing])
    assert "because the script changes load_checkpoint" in job.run.output
    check_same_bits(job, stock(*FLAGS, script=SCRIPT, with_everstep=True))
