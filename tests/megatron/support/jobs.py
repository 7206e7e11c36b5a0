"""Runs ``everstep megatron`` on emulated GPUs, and compares it with stock Megatron.

The imports are made once for all jobs. Each rank has the oracle's `Recorder`, so a job yields the
same results as a stock run.
"""

import os
import tempfile
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from unittest.mock import patch

from everstep.trainer.tools.emulator import hardware, reports
from everstep.trainer.tools.emulator.environment import MAX_GPUS
from tests.e2e.scripts.command import run_script
from tests.emulator.environment import variables
from tests.gpu.stock_megatron import results
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.gpu.stock_megatron.oracle import FOCAL, connections
from tests.harm.oracle import SECRETS, no_harm
from tests.support.launcher import Run

SETTINGS = (
    "health.quarantine_seconds=0.1",
    "health.lease_seconds=30",
    "health.leader_lease_seconds=30",
)
EVERY_STEP = "megatron.max_snapshot_overhead=null"
"""The setting for tests that need prompt commits after a plan's first 20 steps."""
TINY = (SMALL, TUNED, LOCAL_LAYERS, "--num-layers 1 --global-batch-size 4 --eval-iters 0")
"""The flags for tests of the control plane, to which the model does not matter."""


@dataclass(frozen=True)
class Job:
    """`run` has everstep's files and output. `reports` are the emulator's."""

    folder: Path
    run: Run
    reports: list

    @property
    def ranks(self):
        """What the ranks of the last generation did, as a `results.Run`."""
        last = max(self.folder.glob("ranks-*"), key=lambda each: int(each.name[6:]))
        return results.read_run(last, len([*last.glob("rank-*.pt")]), self.reports)

    @property
    def processes(self):
        """For each plan, the process ids of the full replicas by rank."""
        plans = {}
        lines = (self.folder / "processes").read_text().splitlines()
        for generation, rank, pid in sorted([*map(int, line.split())] for line in lines):
            plans.setdefault(generation, {})[rank] = pid
        return [*plans.values()]

    def entries(self, event):
        return [entry for entry in self.run.journal if entry["event"] == event]


def run_job(
    folder,
    *flags,
    gpus=2,
    nodes=1,
    spares=0,
    faults=(),
    settings=(),
    script=FOCAL,
    transformer_engine=False,
    patches=(),
    options="",
    built_in="",
    damages=(),
    traces=False,
):
    """Run a job with `gpus` on each node, `spares` among them all, in `folder`.

    The same call resumes it. `settings` are for --set, and `patches` as in `run_everstep`. The job
    runs under `no_harm`, which gets `damages`, and the checkpoint flags `built_in` to the script.
    """
    folder = Path(folder).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    for old in folder.glob("ranks-*/*"):
        old.unlink()
    (folder / "processes").unlink(missing_ok=True)
    (reported := folder / "reports.jsonl").unlink(missing_ok=True)
    settings = (*SETTINGS, f"cluster.spare_devices={spares}", *settings)
    line = [options, f"--nnodes {nodes} --nproc-per-node {gpus}", *(f"--set {s}" for s in settings)]
    environment = variables(MAX_GPUS, transformer_engine=transformer_engine)
    environment |= {reports.VARIABLE: str(reported), **connections(*flags), **SECRETS}
    environment[results.TRACES] = "1" if traces else ""
    patches = (partial(os.chdir, folder), partial(record_ranks, folder), *patches)
    trains = "--dry-run" not in options
    oracle = no_harm(folder, "run", built_in, *flags, damages=damages, makes_folders=trains)
    with oracle, patch.dict(os.environ, environment), tempfile.TemporaryDirectory() as broken:
        if hardware.FOLDER not in os.environ:
            os.environ[hardware.FOLDER] = broken
            patches = (partial(kill_removed_gpus, Path(broken), gpus), *patches)
        run = run_script(folder, *line, script, *flags, faults=faults, patches=patches)
    return Job(folder, run, reports.read_reports(reported))


def kill_removed_gpus(folder, gpus_per_node):
    """A patch: a GPU whose worker has ended refuses all processes, until it gets a new worker."""
    from everstep.elastic.agent.processes import NodeProcesses

    host = hardware.Hardware(folder)

    def gpu_of(member):
        return member.device.node * gpus_per_node + member.device.index

    def report_end(self, process, status, plain=NodeProcesses._report_end):
        host.kill_gpu(gpu_of(process.member))
        plain(self, process, status)

    def spawn(self, member, *args, plain=NodeProcesses.spawn, **kwargs):
        host.repair(gpu_of(member))
        plain(self, member, *args, **kwargs)

    NodeProcesses._report_end = report_end
    NodeProcesses.spawn = spawn


def record_ranks(folder):
    """A patch: each rank whose script ends writes its results to `folder`/ranks-GENERATION."""
    from everstep.trainer.rank import generation, steps

    recorders, begin, end = [], steps.StepCoordinator.__init__, generation._exit_as_python_does

    def begin_recording(self, assignment, *args, **kwargs):
        from tests.gpu.stock_megatron.recorder import Recorder

        begin(self, assignment, *args, **kwargs)
        recorders[:] = [(assignment, Recorder())]
        with (folder / "processes").open("a") as file:
            print(assignment.plan.generation, assignment.rank, os.getpid(), file=file)

    def close(self, plain=generation.Generation.close):
        plain(self)
        recorders.clear()

    def write():
        end()
        assignment, recorder = recorders[-1]
        (target := folder / f"ranks-{assignment.plan.generation}").mkdir(exist_ok=True)
        results.write_rank(target, assignment.rank, recorder.result())

    steps.StepCoordinator.__init__, generation._exit_as_python_does = begin_recording, write
    generation.Generation.close = close


def kill(step, phase, replica=0, slot=0, stage=0, **kwargs):
    """A fault. Without `heal_at_step` the GPU is lost for good; with 0 it gets a new worker."""
    target = {"replica": replica, "stage": stage, "slot": slot}
    return {"at_step": step, "phase": phase, "kind": "sigkill", "target": target, **kwargs}


def check_same_bits(job, stock, *, outcome="completed", first_step=0):
    """Assert that the job has every step of the run `stock` from `first_step` on, once, and ends on
    its weights and moments, and that the emulator found nothing new."""
    assert job.run.summary["outcome"] == outcome, job.run.output
    assert not any(entry.get("unconfirmed") for entry in job.entries("finish")), job.run.output
    assert "The ranks cannot confirm" not in job.run.output, job.run.output
    expected = {number - 1: step for number, step in stock.steps.items() if number > first_step}
    assert [line["step"] for line in job.run.steps] == list(expected), job.run.output
    for line in job.run.steps:
        step = expected[line["step"]]
        assert line["loss"] == next(iter(step.losses.values())), line
        assert line["grad_norm"] == step.grad_norm or not step.grad_norm, line
    ranks = job.ranks
    differences = results.bit_differences(ranks, stock, from_step=min(ranks.steps, default=10**9))
    assert not differences, differences[:5]
    assert not results.reports_beyond(stock, job.reports)
    assert not job.run.left_over


def check_in_place(job, stock, *, kept):
    """Assert stock's bits, and that each recovery kept as many processes as `kept` says."""
    check_same_bits(job, stock)
    found = [len({*old.values()} & {*new.values()}) for old, new in pairwise(job.processes)]
    assert found == kept, (found, job.entries("ranks_kept"), job.entries("in_place_failed"))
