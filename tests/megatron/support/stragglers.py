"""Makes ranks hang or slow, and checks who is blamed."""

from random import Random

import torch

from tests.megatron.support.jobs import EVERY_STEP, kill, run_job

IMPATIENT = ("health.progress_floor_seconds=8", "health.heartbeat_seconds=0.5")
SLOW_STEPS = 14


def stuck(step, phase, **place):
    return kill(step, phase, **place, kind="stuck", heal_at_step=0)


def blamed(job):
    return [(each["device"], each["kind"]) for each in job.entries("failure")]


def struck(job):
    return [each["member"].partition("#")[0] for each in job.entries("fault_injected")]


def slow_down_exactly():
    """A patch: timed work takes a millisecond with 3% of noise, times the factor of a fault `slow`.

    The CPU time of such tiny kernels varies by a third, and the fault's own sleeps would triple it.
    """
    from everstep.trainer.features.hangs.faults import RankFaults

    factor = 1.0

    def slowed(faults, step, work):
        nonlocal factor
        fault = next(faults._lasts(step, "slow"), None)
        noise = Random(f"{faults._assignment.rank} {step}").gauss(1, 0.03)
        factor = noise * (fault.argument("factor") if fault else 1.0)
        return work()

    RankFaults.slowed, torch.cuda.Event.elapsed_time = slowed, lambda *_: factor


def check_named_in_turn(folder, flags, places, **options):
    """Make one GPU after the other 1.5 times slower."""
    starts = range(8, 8 + SLOW_STEPS * len(places), SLOW_STEPS)
    slow = {"kind": "slow", "args": {"factor": 1.5}}
    faults = [
        kill(step, "forward", **place, **slow, heal_at_step=step + SLOW_STEPS)
        for step, place in zip(starts, places, strict=True)
    ]
    length = f"--train-iters {starts.stop + 1} --eval-iters 0 --global-batch-size 4"
    settings = ["health.straggler_seconds=null", "health.report_seconds=0.2", EVERY_STEP]
    options["patches"] = [slow_down_exactly]
    job = run_job(folder, *flags, length, faults=faults, settings=settings, **options)

    assert job.run.summary["outcome"] == "completed", job.run.output
    named = dict.fromkeys(each["device"] for each in job.entries("straggler"))
    assert list(named) == struck(job) and len(named) == len(places), job.entries("straggler")
