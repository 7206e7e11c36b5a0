"""Takes a job through a story under everstep, and lists how it differs from torchrun's."""

import math
import os
import sys
from dataclasses import replace

import pytest
import torch

from tests.add_ons import add_on
from tests.gpu.conformance import launchers
from tests.gpu.conformance.healthy import TROUBLE
from tests.gpu.conformance.observations import journal_of
from tests.gpu.conformance.scenario import Scenario, Start
from tests.gpu.sweep.inputs import write_inputs
from tests.gpu.sweep.jobs import as_text, flags_of
from tests.gpu.sweep.results import result_of
from tests.gpu.sweep.stories import FROM_MEMORY, LOST_GPU, STORIES

CHECKOUT = os.environ.get("MEGATRON_LM", "")
PATH = [it for it in (CHECKOUT, str(add_on("optional"))) if it and it in sys.path]
"""What torchrun's ranks must import as everstep's do, which have this process's path."""
ALARMS = """script_error hang gpus_blamed proof check_off controller_error no_snapshots
snapshot_not_loaded"""
TOLERANCES = {"float32": (1e-4, 1e-4), "half": (0.005, 0.005)}
"""After a lost GPU: of a loss, and of a tensor's mean difference. A job moves a weight by 0.03."""


class TorchrunFails(AssertionError):
    """The job proves nothing. The message has the end of its output."""


def check(job, story, folder):
    """Fail with the differences, and with the fewest lines of flags that cause any."""
    if found := differences(job, story, folder):
        trials = (folder / f"trial-{number}" for number in range(1000))

        def differs(lines):
            try:
                return bool(differences(replace(job, tries="\n".join(lines)), story, next(trials)))
            except TorchrunFails:
                return False

        fewest = " ".join([job.needs, *narrowed(job.lines, differs)])
        pytest.fail("\n".join([f"The story '{story}' in {folder} needs: {fewest}", *found[:20]]))


def narrowed(lines, differs):
    """Return some of the `lines` that still differ, and of which none can be left out."""
    size = len(lines)
    while size:
        kept, rest = [], lines
        while rest:
            part, rest = rest[:size], rest[size:]
            kept += [] if differs(kept + rest) else part
        lines, size = kept, min(size - size // 2, size - 1, len(kept))
    return lines


def differences(job, story, folder):
    if story == LOST_GPU:
        job = replace(job, ranks=2 * job.ranks)
    theirs = reference(job, folder / "torchrun")
    ours = play(job, STORIES[story], launchers.everstep, folder / "everstep")
    if ours.exit_code:
        return [f"everstep exited with {ours.exit_code}", ours.output[-3000:]]
    found = [*_compare(theirs, ours, job, is_exact=story != LOST_GPU)]
    if job.intended and story != "healthy" and not story.startswith("stop"):
        found = [it for it in found if "hyperparameters" in it or "consumed samples" in it]
    if found and story.startswith("stop") and (saved := ours.first_iterations[-1] - 1):
        # Megatron's own resume may differ from its uninterrupted run.
        resumed = reference(job, folder / "resumed", Start(f"--exit-interval {saved}"))
        found = [*_compare(resumed, ours, job, is_exact=True)]
    return [*found, *_lost_protection(story, folder / "everstep")]


def reference(job, folder, *earlier):
    theirs = play(job, (*earlier, Start()), launchers.torchrun, folder)
    if theirs.exit_code or not theirs.log:
        raise TorchrunFails(theirs.output[-6000:])
    return theirs


def play(job, history, launch, folder):
    write_inputs(job, user := folder / "job")
    scenario = Scenario(
        ranks=job.ranks, restarts=0, megatron=os.pathsep.join(PATH), variables=job.variables
    )

    def start(launch, start, flags, record):
        launchers.prepare(scenario, start, record)
        return launch(scenario, start, ["train.py", *as_text(flags).split()], user, record)[0]

    if job.earlier is not None:
        flags = flags_of(job.base, job.needs, job.earlier)
        if start(launchers.torchrun, Start(), flags, folder / "earlier"):
            raise TorchrunFails((folder / "earlier/node0.out").read_text()[-6000:])
    if launch is launchers.everstep:
        scenario = replace(scenario, restarts=Scenario.restarts)
    records = [folder / f"start-{number}" for number, _ in enumerate(history, 1)]
    for each, record in zip(history, records, strict=True):
        code = start(launch, each, job.flags | flags_of(each.flags), record)
        if len([*record.glob("event-*")]) < len(each.at) or (
            each.is_stopped and code not in (18, 130)
        ):
            assert code, f"The story did not happen in {record}."
            break
    return result_of(code, user, records)


def _compare(theirs, ours, job, *, is_exact):
    # A CUDA graph calls no Python, so a rank that captures it again records more.
    for key, value in theirs.seen.items():
        if ours.seen.get(key) != value:
            yield f"{key}: {value} under torchrun, {ours.seen.get(key)} under everstep"
    is_half = bool({"--bf16", "--fp16"} & job.flags.keys())
    of_losses, of_weights = (0, 0) if is_exact else TOLERANCES["half" if is_half else "float32"]
    yield from _compare_logs(theirs, ours, of_losses)
    yield from _compare_tensors(theirs.tensors, ours.tensors, of_weights)
    yield from (f"Only torchrun has written {name}" for name in theirs.files - ours.files)


def _compare_logs(theirs, ours, tolerance):
    # After any start, Megatron's second line has the means of two iterations.
    firsts = {*ours.first_iterations, *theirs.first_iterations}
    means = {f"iteration {it + 1}" for it in firsts if len(firsts) > 1}
    for line, field in theirs.log | ours.log:
        one, other = theirs.log.get((line, field)), ours.log.get((line, field))
        is_mean = ("loss" in field and field != "loss scale") or "number of" in field
        is_rounded = "loss" in field or "norm" in field or field == "num zeros"
        if one == other or (is_mean and line in means):
            continue
        if is_rounded and one and other:
            # A gradient norm is far more sensitive than a loss, and has only three decimals.
            limit = tolerance * (1 if is_mean and "PPL" not in field else 10)
            if limit and math.isclose(float(one), float(other), rel_tol=limit, abs_tol=limit):
                continue
        yield f"{line}, {field}: {one} under torchrun, {other} under everstep"


def _compare_tensors(theirs, ours, tolerance):
    for name in theirs | ours:
        one, other = theirs.get(name), ours.get(name)
        if tolerance and ("optimizer" in name or "rng_state" in name):
            # Their layout depends on the number of replicas.
            continue
        if one is None or other is None or one.shape != other.shape:
            yield f"The last checkpoints do not both have {name}, in the same shape"
        elif tolerance and one.is_floating_point():
            if not (one.float() - other.float()).abs().mean() <= tolerance:
                yield f"The last checkpoints are far apart in {name}"
        elif not tolerance and not torch.equal(_bytes(one), _bytes(other)):
            yield f"The last checkpoints differ in {name}"


def _bytes(tensor):
    """The padding between parameters is NaN, which does not equal itself."""
    return tensor.flatten().view(torch.uint8)


def _lost_protection(story, folder):
    """It would be easy to agree with torchrun by doing no more than it does."""
    entries = journal_of(folder / "job")
    alarms = f"{ALARMS} {TROUBLE if story == 'healthy' else ''}".split()
    if story in FROM_MEMORY and not any(it.get("state_source") == "peers" for it in entries):
        yield "No recovery has loaded a snapshot"
    for entry in entries:
        is_alarm = entry["event"] in alarms
        is_bug = entry.get("is_everstep_bug") or entry.get("unconfirmed")
        if is_alarm or is_bug or entry.get("outcome") in ("mismatch", "retried"):
            yield f"The journal has {str(entry)[:600]}"
