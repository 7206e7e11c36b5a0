"""Runs Helm and the programs of Kubernetes, which `make kube-install` gets from conda-forge."""

import os
import subprocess

import pytest

from tests.add_ons import add_on


class CommandFailed(Exception):
    """Helm or kubectl failed. The message is its output."""


def program(name):
    """The program's path. Without it, a test fails in CI and is skipped elsewhere."""
    path = add_on("kubernetes") / "bin" / name
    if not path.exists():
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up(f"{name} is missing. Run `make kube-install`.")
    return path


def run(name, *arguments, **options):
    """Run a program and return its output. `options` are for `subprocess.run`."""
    done = subprocess.run([program(name), *arguments], capture_output=True, text=True, **options)
    if done.returncode:
        raise CommandFailed(done.stderr + done.stdout)
    return done.stdout
