"""A job leaves no process behind, whenever a signal ends it."""

import os
import signal

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.e2e.torchrun.jobs import SECONDS
from tests.megatron.support.background import EVERSTEP, OWN_ETCD
from tests.support.launcher import pause, wait_until_gone
from tests.support.shared_memory import isolated, warn_unless_isolated


def test_ctrl_c_saves_the_job_and_ends_all_its_processes(job):
    job.configure(gpus=2)
    launcher = job.start("run", "--new")
    job.trains_with("node0/0", "node0/1")
    assert len(launcher.descendants()) >= 4

    run = job.end(launcher, signal.SIGINT)

    assert (run.exit_code, run.summary["outcome"]) == (ExitCode.SAVED, "saved"), run.output
    assert "repeat the command without --new.\n" in run.output and not run.left_over
    tracker = job.folder / "saved/latest_checkpointed_iteration.txt"
    assert int(tracker.read_text()) == run.summary["committed_steps"] == len(run.steps)


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("file", "send", "number"),
    [
        # A terminal signals its whole foreground group.
        pytest.param("journal.jsonl", os.killpg, signal.SIGINT, id="Ctrl-C in the imports"),
        pytest.param("logs/node0-0.1.log", os.kill, signal.SIGTERM, id="SIGTERM among the forks"),
    ],
)
def test_a_signal_during_the_start_ends_the_job_cleanly(job, file, send, number):
    job.configure(gpus=2)
    launcher = job.start("run", program=EVERSTEP)
    launcher.wait_for_file(job.run_dir / file)

    send(launcher.process.pid, number)

    run = job.finish(launcher)
    assert run.exit_code == ExitCode.INTERRUPTED, run.output
    assert run.summary["outcome"] == "interrupted"
    assert "Traceback" not in run.output and not run.left_over


@pytest.mark.parametrize(
    "number", [signal.SIGUSR1, pytest.param(signal.SIGTERM, marks=pytest.mark.chaos)]
)
def test_a_signal_while_the_script_is_read_asks_for_another_launch(job, number):
    (script := job.folder / "slow.py").write_text(
        "import megatron.training, signal\nsignal.pause()"
    )
    job.configure(script=script)
    launcher = job.start("run", program=EVERSTEP)
    job.says(launcher, "Reading")

    run = job.end(launcher, number)

    assert run.exit_code == ExitCode.INTERRUPTED, run.output
    assert run.output.splitlines()[-1].startswith(f"interrupted: the job received {number.name}")


@pytest.mark.chaos
def test_an_ignored_signal_stays_ignored(job):
    job.configure()
    ignoring = "sh", "-c", "trap '' INT HUP; exec \"$@\"", "sh", *EVERSTEP
    launcher = job.start("run", program=ignoring)
    job.trains_with("node0/0")

    for number in (signal.SIGHUP, signal.SIGINT):
        os.killpg(launcher.process.pid, number)

    goal = len(job.steps()) + 10
    job.wait_for(lambda: len(job.steps()) > goal)
    run = job.end(launcher, signal.SIGTERM)
    assert run.exit_code == ExitCode.SAVED and "received SIGTERM" in run.output, run.output


@pytest.mark.chaos
def test_a_killed_launcher_leaves_no_process_and_no_shared_memory(job):
    warn_unless_isolated(job.folder)
    shared_memory = job.folder / "shm"
    job.configure(gpus=2)
    launcher = job.start("run", program=(*isolated(shared_memory), *EVERSTEP))
    job.trains_with("node0/0", "node0/1")
    others = launcher.descendants()
    assert len(others) >= 4

    launcher.process.kill()

    assert wait_until_gone(others, SECONDS) == []
    assert not launcher.left_over()
    # Nobody is left to remove the file that conda-forge's OpenMP has for each process.
    assert {*shared_memory.iterdir()} == {*shared_memory.glob("__KMP_REGISTERED_LIB_*")}


@pytest.mark.chaos
@pytest.mark.parametrize("store", [{}, OWN_ETCD], ids=["memory", "etcd"])
def test_sigterm_to_all_processes_saves_a_run_whose_directory_was_renamed(job, stock, store):
    job.configure(store=store)
    faults = job.faults(pause(1, seconds=0.1))
    launcher = job.start("run", faults)
    job.trains_with("node0/0")

    renamed = job.run_dir.rename(job.folder / "renamed")
    for pid in (launcher.process.pid, *launcher.descendants(), launcher.process.pid):
        os.kill(pid, signal.SIGTERM)

    saved = job.finish(launcher)
    assert saved.exit_code == ExitCode.SAVED and not saved.left_over, saved.output
    assert job.run_dir.resolve() == renamed
    committed = saved.summary["committed_steps"]

    launcher = job.start("run", faults)
    job.trains_with("node0/0")
    resumed = job.end(launcher)
    assert f"resumes after iteration {committed}" in resumed.output
    assert resumed.summary["lost_steps"] == 0 and not job.entries("failure")
    assert len(job.entries("fault_injected")) == 1
    job.check_losses(stock)
