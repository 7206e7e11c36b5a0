"""Runs the commands in the README of a directory in examples/."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

EXAMPLES = Path(__file__).parents[1] / "examples"


def run_example(name, directory, environment=None, prelude=""):
    """Copy the example to `directory`, run `prelude` and its commands, and return the output."""
    for file in filter(Path.is_file, (EXAMPLES / name).iterdir()):
        shutil.copy(file, directory)
    (commands,) = re.findall(r"```sh\n(.*?)```", (directory / "README.md").read_text(), re.DOTALL)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    ended = subprocess.run(
        ["bash", "-ec", f"{prelude}\n{commands}"],
        cwd=directory,
        env=os.environ | {"PATH": path} | (environment or {}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    )
    print(ended.stdout, ended.stderr)
    assert ended.returncode == 0
    return ended.stdout
