"""The do-no-harm oracle catches bugs that are planted in the product. Each bug is a patch."""

import shutil

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.gpu.stock_megatron.oracle import FOCAL
from tests.harm.oracle import Harm
from tests.megatron.support.jobs import TINY, kill, run_job
from tests.megatron.support.reruns import drift_apart

FLAGS = *TINY, "--save saved --load saved --save-interval 2"
LOADS_A_SECRET = f"""import os, runpy
os.environ["CHAT"] = os.environ["PLANTED_CHAT"]
import megatron.training
runpy.run_path("{FOCAL}", run_name="__main__")
"""


def harm_of(folder, *bugs, flags="", **options):
    with pytest.raises(Harm) as caught:
        job = run_job(folder, *FLAGS, flags, gpus=1, patches=bugs, **options)
        print(job.run.output)
    return str(caught.value)


def clear_the_run_directory():
    from everstep.elastic.run_files import run_dir

    def check_free(path):
        for folder in path.glob("*/"):
            shutil.rmtree(folder)

    run_dir.check_free = check_free


def retain_no_checkpoint():
    from everstep.trainer.features.checkpoints.save_files.save_record import SaveRecord

    SaveRecord.begin = lambda record, iteration, *_, **__: record.extra.add(iteration)
    SaveRecord.is_permanent = lambda *_: False


def test_lost_files_and_a_lost_checkpoint_are_caught(tmp_path):
    bugs = clear_the_run_directory, retain_no_checkpoint
    harm = harm_of(tmp_path, *bugs, flags="--save-retain-interval 4")
    assert "run/logs/slurm-1.out was deleted" in harm
    assert "saved/iter_0000004 lost files" in harm and "iter_0000002" not in harm


def store_all_variables():
    from everstep.trainer.script.code_archive import CodeSnapshot

    CodeSnapshot.storable = lambda snapshot: snapshot


@pytest.mark.chaos
def test_a_secret_in_the_copy_of_the_code_is_caught(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(LOADS_A_SECRET)
    assert "run/code.zip has a secret" in harm_of(tmp_path, store_all_variables, script=script)


def set_the_tracker_back_in_a_recovery():
    from everstep.elastic.checkpoint.megatron_tracker import point_tracker_at
    from everstep.trainer.rank import rank

    def run_script(assignment, plain=rank._run_script):
        if assignment.plan.resume_step:
            point_tracker_at("saved", 2)
        plain(assignment)

    rank._run_script = run_script


@pytest.mark.chaos
def test_a_tracker_that_is_right_again_at_the_end_is_caught(tmp_path):
    faults = [kill(5, "backward", heal_at_step=0)]
    harm = harm_of(tmp_path, set_the_tracker_back_in_a_recovery, faults=faults)
    assert "iteration.txt went back from 4 to 2" in harm
    assert (tmp_path / "saved/latest_checkpointed_iteration.txt").read_text() == "6"


def leave_abandoned_checkpoints():
    from everstep.elastic.checkpoint import skipped

    skipped.move_into = lambda folder, *_: folder


def delete_abandoned_checkpoints():
    from everstep.elastic.checkpoint import skipped

    skipped.move_into = lambda folder, *_: shutil.rmtree(folder) or folder


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("bug", "says"),
    [
        (leave_abandoned_checkpoints, "was overwritten"),
        (delete_abandoned_checkpoints, "lost files"),
    ],
)
def test_a_rollback_that_destroys_a_checkpoint_of_the_same_launch_is_caught(tmp_path, bug, says):
    flags = "--train-iters 8 --check-weight-hash-across-dp-replicas-interval 4"
    saves = "--save saved --save-interval 3"
    with pytest.raises(Harm, match=f"iter_0000006 {says}"):
        run_job(tmp_path, SMALL, LOCAL_LAYERS, flags, saves, patches=[drift_apart, bug])


def record_the_load_beside_its_checkpoint():
    from everstep.trainer.features.checkpoints import load_record

    write = load_record.write_last_load
    load_record.write_last_load = lambda _, record: write("base", record)


@pytest.mark.chaos
def test_a_write_into_another_runs_checkpoints_is_caught(tmp_path):
    run_job(tmp_path / "first", *FLAGS, f"--save {tmp_path}/base --exit-interval 2", gpus=1)
    harm = harm_of(tmp_path, record_the_load_beside_its_checkpoint, flags="--load base")
    assert "base/everstep/last_load.json was changed" in harm
