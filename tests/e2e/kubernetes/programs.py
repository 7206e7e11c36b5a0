"""Runs Helm and the programs of Kubernetes, which `make kube-install` gets from conda-forge."""

import os
import subprocess

import pytest

from tests.add_ons import add_on

INSTALLED_BY = {"kubernetes": "kube-install", "cluster": "cluster-install"}


class CommandFailed(Exception):
    """Helm or kubectl failed. The message is its output."""


def program(name, folder="kubernetes"):
    """The program's path. Without it, a test fails in CI and is skipped elsewhere."""
    path = add_on(folder) / "bin" / name
    if not path.exists():
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up(f"{name} is missing. Run `make {INSTALLED_BY[folder]}`.")
    return path


def run(name, *arguments, enter=(), exit_codes=(0,), **options):
    """Run a program through the command `enter`, and return its output.

    `options` are for `subprocess.run`.
    """
    command = [*enter, program(name), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, **options)
    if done.returncode not in exit_codes:
        raise CommandFailed(done.stderr + done.stdout)
    return done.stdout
