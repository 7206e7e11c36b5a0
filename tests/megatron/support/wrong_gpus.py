"""Jobs in which a GPU computes wrong results."""

from functools import partial

from tests.megatron.support.jobs import run_job
from tests.megatron.support.reruns import anomalies

FORWARD, BACKWARD = "forward", "backward"


def break_gpus(folder, faults):
    """A patch: from a step on, a GPU multiplies the activations or the gradients inside its MLPs.

    `faults` has, for each step, the rank whose GPU then breaks, the direction and the factor.
    """
    from everstep.trainer.features.hangs.watch import RankMonitor

    def spoil(watch, _module, inputs):
        assignment = watch._assignment
        device = str(assignment.spec.member.device)
        for step, (rank, direction, factor) in faults.items():
            broken = folder / f"broken-{step}"
            if (watch.step, assignment.rank) == (step, rank) and not broken.exists():
                broken.write_text(device)
            if watch.step >= step and broken.exists() and broken.read_text() == device:
                if direction == FORWARD:
                    return inputs[0] * factor, *inputs[1:]
                inputs[0].register_hook(lambda gradient, factor=factor: gradient * factor)
        return None

    def time_model(watch, chunks, plain=RankMonitor.time_model):
        plain(watch, chunks)
        for name, module in (each for chunk in chunks for each in chunk.named_modules()):
            if name.endswith("linear_fc2"):
                module.register_forward_pre_hook(partial(spoil, watch))

    RankMonitor.time_model = time_model


def run(folder, faults, *flags, **options):
    return run_job(folder, *flags, patches=[partial(break_gpus, folder, faults)], **options)


def check_removed_alone(job, faults):
    broken = {step: (job.folder / f"broken-{step}").read_text() for step in faults}
    fenced = [(step, device) for step, _, action, device in anomalies(job) if action == "fence"]
    assert fenced == [*broken.items()], job.entries("anomaly") or job.run.output
    removed = [each["device"] for each in job.entries("failure") if each["kind"] == "sdc"]
    assert removed == [*broken.values()]
    assert job.run.summary["outcome"] == "completed", job.run.output
