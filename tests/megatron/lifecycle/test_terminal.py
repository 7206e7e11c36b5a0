"""Neither a terminal nor a pager ends a job by leaving."""

import os
import pty

import pytest

from tests.megatron.support.background import EVERSTEP
from tests.support.launcher import Run, launch, wait_for

SHORT = "--train-iters 10"


@pytest.mark.chaos
def test_job_survives_the_loss_of_its_terminal(job):
    job.configure(SHORT)
    # The command leads the terminal's session, so the kernel sends it SIGHUP.
    pid, terminal = pty.fork()
    if pid == 0:
        os.execv(EVERSTEP[0], [*EVERSTEP, "run", *job.words])
    journal = job.run_dir / "journal.jsonl"
    wait_for(journal, journal.exists, pid)

    os.close(terminal)

    run = Run(job.run_dir, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), "", ())
    assert (run.exit_code, run.summary["outcome"]) == (0, "completed"), job.logs()


@pytest.mark.chaos
@pytest.mark.parametrize("store", ["memory", "etcd"])
def test_job_survives_closed_stdout(job, store):
    job.configure(SHORT, store={"kind": store})
    with launch(["run", *job.words], EVERSTEP) as launcher:
        launcher.wait_for_file(job.run_dir / "journal.jsonl")

        launcher.output.close()

        run = Run(job.run_dir, launcher.process.wait(), "", launcher.left_over())
    assert (run.exit_code, run.summary["outcome"]) == (0, "completed"), job.logs()
    assert not run.left_over
