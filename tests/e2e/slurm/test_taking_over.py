"""A colleague takes over a run under Slurm, with nothing but its folder."""

import os
import re
import shlex

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.e2e.slurm.batch_scripts import FLAGS, SETTINGS, has_gpus, script_of_the_manual
from tests.e2e.slurm.cluster import kill, local_slurm, require_slurm
from tests.e2e.torchrun.jobs import Job, until
from tests.emulator.environment import variables
from tests.gpu.conftest import _gpus
from tests.gpu.stock_megatron.oracle import connections, run_stock, words
from tests.support.launcher import EVERSTEP
from tests.support.team import change_the_pager, check_taken_over, pager, team

__all__ = ["_gpus", "has_gpus"]


@pytest.mark.chaos
def test_another_user_resumes_a_killed_run_in_a_new_allocation_and_changes_its_pager(tmp_path):
    require_slurm()
    stock = run_stock(tmp_path / "stock", *FLAGS, "--save checkpoints", ranks=2)
    with team() as (folder, owner, colleague, _):
        (of_slurm := folder.with_name("slurm")).mkdir()
        with local_slurm(of_slurm, 2, has_gpus=True) as slurm:
            job = Job(folder)
            slurm.environment |= variables(1) | {"PATH": f"{EVERSTEP.parent}:{os.environ['PATH']}"}
            (folder / "hold-6").touch()
            (folder / "hold-10").touch()

            def logs():
                outputs = (it.read_text() for it in colleague.home.glob("*.out"))
                return "".join((job.logs(), *outputs))

            def state(number):
                return slurm.job(number)["JobState"]

            def wait_for(number, happened):
                until(lambda: happened() or state(number) == "FAILED", logs, 600)
                assert happened(), logs()

            script = script_of_the_manual(2, 0, f"{SETTINGS} --set {shlex.quote(pager('first'))}")
            own = connections() | {"ARGS": " ".join(words(*FLAGS, "--save-interval 4"))}
            sbatch = *owner.words("002", folder), "sbatch", "--parsable"
            first = slurm(*sbatch, input=script, env=slurm.environment | own)
            wait_for(first, lambda: (folder / "reached-6").exists() and job.entries("checkpoint"))
            while tasks := slurm.tasks(0, 1):
                kill(tasks)
            until(lambda: state(first) == "FAILED", logs)
            assert not job.entries("finish")
            (folder / "hold-6").unlink()

            # On the login node, the command only says what to submit.
            settings = "--set", pager("second")
            code, said = colleague.everstep("resume", job.run_dir, *settings, env=slurm.environment)
            assert code == ExitCode.REFUSED, said
            advised = shlex.split(re.search("sbatch .*", said)[0])
            advised[-1] += f" {shlex.join(settings)}"
            second = slurm(*colleague.words(), *advised).split()[-1]
            wait_for(second, (folder / "reached-10").exists)
            change_the_pager(job, colleague, env=slurm.environment)
            (folder / "hold-10").unlink()
            wait_for(second, lambda: state(second) == "COMPLETED")

            check_taken_over(job, colleague, stock.losses)
            assert not re.search("WARNING: (A shell|A lost node|A reset)", logs())
