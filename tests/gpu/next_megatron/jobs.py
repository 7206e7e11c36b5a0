"""A job that meets a kill, and a GPU that is lost for a while, on a changed copy of Megatron."""

import json
import os
import shutil
import sys
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import patch

import pytest
import yaml

from tests.gpu.conformance import launchers
from tests.gpu.conformance.catalog import NO_DROPOUT
from tests.gpu.conformance.comparison import saved_iteration
from tests.gpu.conformance.observations import UNLOADABLE, journal_of, output_of
from tests.gpu.conformance.scenario import Start, scenario
from tests.gpu.stock_megatron.oracle import StockFailed
from tests.support import forked

ITERATIONS = 16
# torchrun gets a kill too, which shows that the changed Megatron can still resume.
START = Start(at={5: "kill", 9: "lose_gpu", 12: "regain_gpu"}, equivalent=Start(at={5: "kill"}))
FLAGS = f"""{NO_DROPOUT} --train-iters {ITERATIONS} --save-interval 3 --eval-interval 10
--use-distributed-optimizer"""
JOB = scenario(START, flags=FLAGS, ranks=2)


@contextmanager
def changed_megatron(change, folder):
    """Yield the job for a changed copy of Megatron, which everstep's processes then import."""
    shutil.copytree(Path(find_spec("megatron.core").origin).parents[1], folder / "megatron")
    assert change.apply(folder)
    start = replace(START, edit=change.apply)
    start = replace(start, equivalent=replace(START.equivalent, edit=change.apply))
    path = os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))
    with ExitStack() as stack:

        def own_server(*args, plain=forked._server.__wrapped__):
            with patch.object(sys, "path", [str(folder), *sys.path]):
                return stack.enter_context(closing(plain(*args)))

        stack.enter_context(patch.dict(os.environ, PYTHONPATH=path))
        stack.enter_context(patch.object(forked, "_server", own_server))
        yield replace(JOB, history=(start,), megatron=str(folder))
    shutil.rmtree(folder)


def reference_of(job, folder):
    """Return what torchrun's user observes, or None if the job fails."""
    try:
        with closing(launchers.torchrun_server(job)):
            (seen,) = launchers.play(job, launchers.torchrun, folder)
    except StockFailed:
        return None
    return None if seen["exit code", 0] else seen


def train(job, reference, folder, *patches):
    """Run the job under everstep, compare it with torchrun's, and return its outcome."""
    (seen,) = launchers.play(job, partial(launchers.everstep, patches=patches), folder)
    record = folder / "start-1"
    output = output_of(record)
    assert seen["exit code", 0] in (0, 3), output[-4000:]
    (summary,) = folder.glob("job/*/*/summary.json")
    outcome = json.loads(summary.read_text())["outcome"]
    if seen["exit code", 0] == 0:
        assert (outcome, saved_iteration(seen)) == ("completed", ITERATIONS), output[-4000:]
        assert len([*record.glob("event-*")]) == len(START.at)
        assert seen["checkpoint", f"saved/iter_{ITERATIONS:07}"] != UNLOADABLE
        assert seen["evaluated samples", 10] == reference["evaluated samples", 10]
        config = yaml.safe_load(summary.with_name("config.yaml").read_text())
        if config["megatron"]["why_not"]["hooks"]:
            outcome += " without hooks"
        elif any(each["event"] == "waiting_for_devices" for each in journal_of(folder / "job")):
            outcome += " without shrinking"
    else:
        # Only a run that has trained may halt, and it keeps all that it has committed.
        assert outcome == "halted" and "cannot continue without hooks" in output, output[-4000:]
        steps = (summary.parent / "steps.jsonl").read_text().splitlines()
        assert steps and saved_iteration(seen) > json.loads(steps[-1])["step"], output[-4000:]
    for iteration in range(1, saved_iteration(seen) + 1):
        assert seen["samples", iteration] == reference["samples", iteration], iteration
        *counts, loss = _numbers(seen["log", f"iteration {iteration}"])
        *their_counts, their_loss = _numbers(reference["log", f"iteration {iteration}"])
        assert (counts, loss) == (their_counts, pytest.approx(their_loss, rel=1e-5)), iteration
    return outcome


def _numbers(fields):
    return [float(each.rpartition(" ")[2]) for each in fields]
