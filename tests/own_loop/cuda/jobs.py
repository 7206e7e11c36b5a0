"""A job that loses and regains a worker on emulated GPUs, compared with the same job on one CPU."""

from tests.emulator.environment import emulated_gpus
from tests.own_loop.jobs.checks import check_survived
from tests.own_loop.jobs.replacements import wait_for_replacements
from tests.support.launcher import ONE_PIECE, SHORT_QUARANTINE, run_job, shape

KILLED_IN, BACK_AFTER, STEPS = 2, 5, 8
PATIENCE_SECONDS = 120
ON_GPUS = (
    *SHORT_QUARANTINE,
    f"health.progress_floor_seconds={PATIENCE_SECONDS}",
)


EXPERTS = ("model.num_moe_experts=4", "model.moe_ffn_hidden_size=16")
JOBS = {
    "TP4 to TP3": (*shape(tensor=4, replicas=2), "model.ffn_hidden_size=160"),
    "pipeline": shape(tensor=2, pipeline=2, replicas=2, sequence_parallel=True),
    "experts": (*shape(replicas=4, expert=4), *EXPERTS),
    "context parallelism": shape(replicas=4, context=2),
    "shard_optimizer": (*shape(tensor=2, replicas=4), "train.shard_optimizer=true"),
    "optimizer guest": (*shape(tensor=2, replicas=5), "train.shard_optimizer=true"),
}


def kill(phase="backward", replica=1, slot=0, stage=0):
    """A fault that kills a worker, whose GPU returns a step later."""
    target = {"replica": replica, "stage": stage, "slot": slot}
    when = {"at_step": KILLED_IN, "phase": phase, "heal_at_step": KILLED_IN + 1}
    return {"kind": "sigkill", "target": target, **when}


def run_on_gpus(folder, settings, faults, *, transformer_engine=False, patches=()):
    """Run the small job of `tests.support.launcher` with `settings`. Raises EmulatorReported."""
    settings = (f"train.steps={STEPS}", *ON_GPUS, *settings)
    with emulated_gpus(10, transformer_engine=transformer_engine):
        return run_job(folder, faults, settings, (wait_for_lost_workers, *patches))


def run_on_one_cpu(folder, settings):
    """Run the same job undisturbed, with megatron-core's own layers."""
    alone = (*shape(replicas=1), *ONE_PIECE, "model.transformer_impl=local")
    alone += ("train.shard_optimizer=false",)
    run = run_job(folder, (), (f"train.steps={STEPS}", *settings, *alone))
    assert run.exit_code == 0, run.output
    return run


def check_survives(folder, settings, fault, *, tolerance=1e-9, transformer_engine=False):
    """Assert that the job survives `fault` with the losses of a CPU, and return its run."""
    run = run_on_gpus(folder / "gpus", settings, [fault], transformer_engine=transformer_engine)
    check_like_on_cpu(run, run_on_one_cpu(folder / "cpu", settings), tolerance)
    return run


def check_like_on_cpu(run, on_cpu, tolerance):
    """Assert that the job lost one worker and no step, and has the losses of `on_cpu`."""
    check_survived(run, on_cpu, tolerance, failures=1)
    assert run.summary["replicas_bitwise_equal"] is True
    # A rank that dies after its commit takes the digest of its optimizer shard along.
    assert all(step["weights_digest"] for step in run.steps if step["step"] != KILLED_IN)
    check_lost_and_returned(run)


def check_lost_and_returned(run):
    """Assert that the job trained with fewer GPUs for some steps, and at last with all."""
    degrees = [step["degrees"] for step in run.steps]
    assert degrees[0] == degrees[-1] != degrees[BACK_AFTER - 1], run.output


def wait_for_lost_workers():
    """A patch: step `BACK_AFTER` waits until a lost worker is ready to join."""

    def is_due(loop):
        assert loop._voting.device.type == "cuda"
        return loop._worker.machine.session.step == BACK_AFTER

    wait_for_replacements(is_due)
