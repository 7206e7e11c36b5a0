"""Calls everstep's commands in the test's own process."""

from typer.testing import CliRunner

from everstep.trainer.cli.main import app


def call_on_job(job, line, code=0):
    command, *words = line.split()
    result = CliRunner().invoke(app, [command, str(job.run_dir), *words], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def call(*words):
    return CliRunner().invoke(app, [*map(str, words)])


def scale(where, replicas, *more):
    result = call("scale", where, "--replicas", replicas, "--timeout", 240, *more)
    assert result.exit_code == 0, result.output
    return result.output
