"""How soon a real Slurm continues a run under the manual's scripts. Nothing trains here."""

import tempfile
from itertools import pairwise
from pathlib import Path

import pytest

from everstep.elastic.allocation.node_membership import End
from everstep.elastic.allocation.requeues import Requeue
from everstep.elastic.allocation.slurm_job import END_FILE
from everstep.trainer.launch.allocation.end_file import tell_batch_script
from tests.e2e.slurm.batch_scripts import chained, script_of_the_manual
from tests.e2e.slurm.cluster import can_start, local_slurm
from tests.e2e.torchrun.jobs import until

pytestmark = pytest.mark.skipif(not can_start(), reason="needs root and make system-tools")

STAND_IN = """#!/bin/sh
echo "$(date +%s) $SLURM_JOB_ID $SLURM_JOB_NODELIST" >> "starts-$SLURM_NODEID"
[ "$SLURM_NODEID" != 0 ] || cp "end-$(wc -l < starts-0)" "$EVERSTEP_END_FILE"
"""
SAVED = End(18, "", again=True)
ROUTINE = SAVED, Requeue(is_early=True, is_routine=True)
COMPLETED = End(0, ""), Requeue()


@pytest.fixture
def slurm():
    """A cluster in a folder that an ordinary user may enter, unlike pytest's."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        with local_slurm(Path(name), 3, has_gpus=True) as cluster:
            yield cluster


class Run:
    """An ordinary user's run on two nodes, whose allocations come to these `ends` in turn."""

    def __init__(self, slurm, ends):
        self.slurm = slurm
        self.folder = slurm.folder / "user"
        (self.folder / "run/allocations").mkdir(parents=True)
        (self.folder / "everstep").write_text(STAND_IN)
        (self.folder / "everstep").chmod(0o755)
        slurm.environment["PATH"] = f"{self.folder}:{slurm.environment['PATH']}"
        with pytest.MonkeyPatch.context() as patch:
            for number, (end, requeue) in enumerate(ends, 1):
                patch.setenv(END_FILE, str(self.folder / f"end-{number}"))
                tell_batch_script(end, requeue, None)
        slurm("chown", "-R", "nobody", self.folder)

    def submit(self, script, *options):
        user = {"user": "nobody", "group": 65534, "extra_groups": []}
        return self.slurm("sbatch", "--parsable", *options, input=script, cwd=self.folder, **user)

    def output(self):
        return "".join(path.read_text() for path in self.folder.glob("*.out"))

    def starts(self, node=0):
        """Wait for the run's end, and return the time, job and nodes of each allocation."""
        until(lambda: not self.slurm("squeue", "-h"), self.output, 1200)
        return [line.split() for line in (self.folder / f"starts-{node}").read_text().splitlines()]


@pytest.mark.chaos
def test_twenty_early_requeues_in_a_row_all_start(slurm):
    run = Run(slurm, [*[ROUTINE] * 20, COMPLETED])
    number = run.submit(script_of_the_manual(spares=0))
    assert len(run.starts(0)) == len(run.starts(1)) == 21, run.output()
    gaps = [int(later[0]) - int(earlier[0]) for earlier, later in pairwise(run.starts())]
    print("Seconds between the starts:", gaps)
    assert max(gaps) < 90
    assert slurm.job(number)["JobState"] == "COMPLETED"


EXCLUDING = SAVED, Requeue(("ExcNodeList=n1",), is_early=True)
CHAINS = {
    "stopped": ([ROUTINE, (End(130, ""), Requeue())], "--requeue", "1 2"),
    "halted": ([(End(3, ""), Requeue())], "--requeue", "1"),
    "refused": ([(End(2, ""), Requeue()), COMPLETED], "--requeue", "1 2"),
    "used up": ([ROUTINE, ROUTINE, ROUTINE, COMPLETED], "--requeue", "1 2 3 3"),
    "bad node": ([EXCLUDING, ROUTINE, COMPLETED], "--requeue", "1 1 2"),
    "no requeues": ([EXCLUDING, COMPLETED], "--no-requeue", "1 2"),
}


@pytest.mark.parametrize(
    "name", [pytest.param(it, marks=() if it == "stopped" else pytest.mark.chaos) for it in CHAINS]
)
def test_chain_continues_until_the_run_is_over(slurm, name):
    ends, requeue_option, jobs = CHAINS[name]
    run = Run(slurm, ends)
    script = chained(script_of_the_manual(spares=0))
    for _ in range(3):
        run.submit(script, "--hold", "--job-name=gpt", "--dependency=singleton", requeue_option)
    others = [
        run.submit("#!/bin/sh\n", "--job-name=gpt", "--output=/dev/null", *options)
        for options in (["--dependency=afterany:3"], ["--dependency=singleton", "--chdir=/"])
    ]
    slurm("scontrol", "release", "1,2,3")
    assert [job for _, job, _ in run.starts()] == jobs.split(), run.output()
    assert {slurm.job(other)["JobState"] for other in others} == {"COMPLETED"}
    if name == "bad node":
        assert run.starts()[1][2] == "n[0,2]"
