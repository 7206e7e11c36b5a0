"""`everstep status --verbose` says which checks for wrong results a real job's ranks run."""

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.commands import everstep
from tests.megatron.support.jobs import run_job

FLAGS = SMALL, TUNED, "--num-layers 1 --train-iters 10 --eval-iters 0 --attention-backend unfused"


def fill_a_gpu_late():
    """A patch: when GPU 1 looks for free memory a second time, it finds none."""
    import os

    from everstep.trainer.features.numerics.products import products

    looks = []

    def room_at_peak(plain=products._room_at_peak):
        looks.append(None)
        return 0 if os.environ["RANK"] == "1" and len(looks) > 1 else plain()

    products._room_at_peak = room_at_peak


def test_status_follows_a_check_that_one_gpu_gives_up(tmp_path):
    flags = *FLAGS, "--recompute-granularity selective"
    job = run_job(tmp_path, *flags, transformer_engine=True, patches=[fill_a_gpu_late])

    assert job.run.summary["outcome"] == "completed", job.run.output
    first, _ = job.entries("result_checks")
    assert [*first["checks"].values()] == ["on"] * 4, first
    status = " ".join(everstep("status", job.run.directory, "--verbose").output.split())
    assert (
        "result checks replays: on matrix products: off on some GPUs, because less than 512 MiB "
        "of GPU memory are free recomputed activations: on optimizer state: on"
    ) in status
