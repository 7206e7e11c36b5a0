"""100 random failures, ten in each job. With `-s`, each job prints how it has recovered."""

from functools import partial

import pytest

from tests.gpu.real_nccl.adversary import Adversary, report_progress, steps_for
from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support import guests
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.layouts import LAYOUTS
from tests.megatron.support.numbered import SCRIPT

FAILURES, GPUS = 10, 4
STEPS = steps_for(FAILURES)
FLAGS = f"""--train-iters {STEPS} --lr 0.001 --position-embedding-type rope --eval-interval 10
--save saved --save-interval 25"""
TP2 = "--tensor-model-parallel-size 2 --sequence-parallel"
KEPT_LAYOUTS = {
    "TP2 x DP2": (2, LAYOUTS["TP2 x DP2"].flags),
    "interleaved PP2 x DP2": (2, LAYOUTS["virtual stages"].flags),
    "interleaved PP2 x TP2": (1, f"{LAYOUTS['virtual stages'].flags} {TP2}"),
    "two expert-parallel groups": (4, LAYOUTS["two expert-parallel groups"].flags),
}
"""The number of replicas and the flags."""
# A GPU that fails this often would be quarantined, and the job would halt for a repeated crash.
SETTINGS = ("health.flap_window_seconds=0.001",)
OPTIONS = f"--max-restarts {FAILURES}"
STOCK = {"ranks": GPUS, "transformer_engine": True, "seconds": 1200}

pytestmark = [pytest.mark.chaos, pytest.mark.parametrize("nodes", [1, 2])]


@pytest.fixture
def disturbed(request, tmp_path, monkeypatch, nodes):
    """Calls a function like `run_job` under an adversary, and checks what holds for any layout."""

    def run(start, *flags, settings=(), **kwargs):
        adversary = Adversary(tmp_path, request.node.name, FAILURES)
        kwargs |= {"nodes": nodes, "gpus": GPUS // nodes, "settings": (*SETTINGS, *settings)}
        kwargs |= {"options": OPTIONS, "patches": [partial(report_progress, STEPS - 1)]}
        adversary.start()
        try:
            with monkeypatch.context() as patched:
                if nodes > 1:
                    patched.setenv("STUB_REMOTE_ERRORS", "1")
                job = start(tmp_path, *flags, transformer_engine=True, **kwargs)
        finally:
            adversary.ends.set()
            adversary.join()
        print_account(job, adversary.failures)
        assert len(adversary.failures) == FAILURES, job.run.output
        check_blame(job, adversary.failures, scheduled=len(kwargs.get("faults", ())))
        assert not any(plan["lost_steps"] for plan in job.entries("plan"))
        assert not any(entry["steps"] for entry in job.entries("taken_back"))
        return job

    return run


def print_account(job, failures):
    print("", *failures, sep="\n")
    for it in job.entries("ranks_kept"):
        kept = f"{it['kept_ranks']} ranks and {it['kept_communicators']} communicators"
        print(f"Plan {it['generation']} kept {kept}:", *it["reasons"], sep="\n    ")


def check_blame(job, failures, scheduled):
    signalled = {it.member for it in failures if it.kind.startswith("SIG")}
    for entry in job.entries("failure")[scheduled:]:
        assert entry["member"] in signalled, entry
    assert not job.entries("script_error")


@pytest.mark.parametrize("layout", KEPT_LAYOUTS)
def test_a_job_that_keeps_its_layout_ends_on_stock_bits(disturbed, stock, layout):
    replicas, own_flags = KEPT_LAYOUTS[layout]
    flags = SMALL, own_flags, FLAGS
    settings = "megatron.damaged_replicas=drop", f"parallel.min_replicas={replicas}"
    job = disturbed(run_job, *flags, settings=settings)
    check_same_bits(job, stock(*flags, **STOCK))


def test_a_job_with_a_guest_trains_like_stock(disturbed, stock):
    flags = guests.FLAGS, TP2, "--use-distributed-optimizer --overlap-grad-reduce", FLAGS
    faults = [kill(1, "backward", 1, heal_at_step=STEPS - 20)]
    job = disturbed(guests.run_with_guests, *flags, faults=faults)
    assert sum(1 in degrees for degrees in guests.degrees(job)) > 1
    guests.check_like_stock(job, stock(*flags, script=SCRIPT, **STOCK))
