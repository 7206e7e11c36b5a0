"""The files of the image, used as a pod of the Helm chart uses them: read-only, without rights.

`make image` builds them and names their directory in EVERSTEP_IMAGE.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

ROOT = os.environ.get("EVERSTEP_IMAGE", "")
ENTER = """
set -e
mount --bind "$1" "$1"
mount -t proc proc "$1/proc"
mount --rbind /dev "$1/dev"
mount -t tmpfs tmpfs "$1/dev/shm"
mount -t tmpfs tmpfs "$1/tmp"
mount -o remount,bind,ro "$1"
cd "$1"
exec chroot --userspec=10001:10001 "$@"
"""
"""Runs a command in a root directory; the mounts vanish with its namespace."""
LARGEST_BYTES = 1.5e9
DISTRIBUTIONS = """
import importlib.metadata, json
found = importlib.metadata.distributions()
print(json.dumps(sorted([each.name, each.version] for each in found)))
"""
PROGRAMS = ["pip", "pip3", "cc", "gcc", "g++", "clang", "tcc", "as", "ld", "make"]
LACKS = f"""
import importlib.util, shutil
assert importlib.util.find_spec("pip") is None, "pip is installed"
assert (found := [*filter(None, map(shutil.which, {PROGRAMS}))]) == [], found
"""

pytestmark = pytest.mark.skipif(not ROOT, reason="EVERSTEP_IMAGE names no image: see `make image`")


def run(*command: str) -> str:
    """What a command writes that runs in the image; fails if it fails."""
    enter = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", ENTER, "sh"]
    environment = ["env", "-i", "HOME=/tmp", "PATH=/opt/everstep/bin:/usr/bin:/bin"]
    inside = [*environment, "sh", "-c", 'cd /everstep && exec "$@"', "sh", *command]
    done = subprocess.run(
        [*enter, str(Path(ROOT).resolve()), *inside], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def test_a_job_survives_a_failure_and_writes_only_where_a_pod_may() -> None:
    said = run("sh", "-c", "everstep demo --runs /tmp/runs && find /tmp -mindepth 1 -maxdepth 1")
    assert re.search(r"committed steps lost\W+0\W", said), said
    # Nothing is compiled or cached when modules are imported.
    assert said.splitlines()[-1] == "/tmp/runs"


def test_there_is_neither_pip_nor_a_compiler() -> None:
    run("python", "-c", LACKS)


def test_the_bill_of_materials_lists_what_is_installed_and_constraints_fix_all_of_it() -> None:
    installed = [tuple(each) for each in json.loads(run("python", "-c", DISTRIBUTIONS))]
    bill = json.loads(run("cat", "/opt/everstep/sbom.cdx.json"))
    assert bill["bomFormat"] == "CycloneDX"
    assert sorted((each["name"], each["version"]) for each in bill["components"]) == installed
    wanted = {
        (normal(name), version)
        for name, version in re.findall(
            r"^([\w.-]+)==([^;\s]+)", Path("constraints.txt").read_text(), re.MULTILINE
        )
    }
    found = {(normal(name), version.partition("+")[0]) for name, version in installed}
    assert {name for name, _ in found - wanted} == {"everstep"}


def test_it_is_no_larger_than_it_should_be() -> None:
    used = subprocess.run(["du", "-sB1", f"{ROOT}/"], capture_output=True, text=True, check=True)
    assert int(used.stdout.split()[0]) <= LARGEST_BYTES


def normal(name: str) -> str:
    """The name of a distribution as indexes compare it."""
    return re.sub(r"[-_.]+", "-", name).lower()
