"""Runs everstep's commands beside a job."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

from typer.testing import CliRunner

from benchmarks.lib.common import ROOT
from everstep.trainer.cli.main import app

FORGIVING = ["health.flap_window_seconds=0.001", "health.quarantine_max_seconds=0.1"]


def drain(node, step):
    """A patch: what ``everstep drain`` does, once `step` is committed."""
    from everstep.elastic.controller.state.commits import Commits
    from everstep.elastic.launch import local
    from everstep.elastic.launch.stored_job import request_drain

    record, strike, is_due = Commits.record_commit, local._inject, asyncio.Event()

    def recording(commits, member, committed):
        record(commits, member, committed)
        if committed >= step:
            is_due.set()

    async def draining(run, store, clock):
        await is_due.wait()
        await request_drain(store, run.job, node, "it is to be repaired")
        await strike(run, store, clock)

    Commits.record_commit, local._inject = recording, draining


def run(*arguments):
    done = subprocess.run(
        [sys.executable, "-m", *arguments], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def note_runner():
    """A patch: leave the id of the process whose child is the launcher."""
    Path("runner").write_text(str(os.getpid()))


def everstep(*words):
    return CliRunner().invoke(app, [*map(str, words)], env={"COLUMNS": "200"})
