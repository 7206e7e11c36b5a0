"""Storage faults of a faults file, in the ranks of a real job."""

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.megatron.support.jobs import kill, run_job


def test_full_disk_outlasts_a_restart_of_the_ranks_and_costs_one_save(tmp_path):
    full = {"at_step": 1, "kind": "disk_full", "target": {"component": "checkpoints"}}
    faults = [
        full | {"args": {"count": 1, "pattern": "*.distcp"}},
        kill(2, "backward", heal_at_step=0),
    ]
    saves = "--save saved --save-interval 4"
    job = run_job(tmp_path, SMALL, LOCAL_LAYERS, saves, gpus=1, faults=faults)

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [each["fault"] for each in job.entries("fault_injected")] == [1, 2]
    (failed,) = job.entries("checkpoint_given_up")
    assert failed["step"] == 3 and "injected fault 1" in failed["reason"]
    assert (tmp_path / "saved/latest_checkpointed_iteration.txt").read_text() == "6"
