"""A new user's first try: the wheel in a new environment, with no checkout and no GPU."""

import json
import os
import shlex
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from everstep.trainer.tools.emulator import build
from tests.emulator import ROOT

SOURCES = ("LICENSE", "README.md", "pyproject.toml", "setup.py")
WHERE_IT_IMPORTS = """
import json, sys
from everstep.trainer.tools.emulator import install as emulator
print(json.dumps([emulator.__file__, *sys.path]))
"""


@pytest.fixture
def prefix(tmp_path):
    """An environment that has the wheel, and shares the other packages of this Python."""
    assert sys.prefix == sys.base_prefix, "A venv cannot share its packages. Run: make test-wheel"
    source = tmp_path / "source"
    shutil.copytree(
        ROOT / "src/everstep", source / "src/everstep", ignore=shutil.ignore_patterns("__pycache__")
    )
    for name in SOURCES:
        shutil.copy(ROOT / name, source)
    pip = sys.executable, "-I", "-m", "pip", "--quiet"
    offline = "--no-index", "--no-deps"
    build_wheel = "wheel", *offline, "--no-build-isolation", "--wheel-dir", tmp_path, source
    subprocess.run([*pip, *build_wheel], check=True)
    shutil.rmtree(source)
    (wheel,) = tmp_path.glob("everstep-*.whl")
    prefix = tmp_path / "venv"
    venv.create(prefix, system_site_packages=True, symlinks=True)
    install = "install", *offline, "--ignore-installed", "--no-compile", wheel
    subprocess.run([prefix / "bin/python", *pip[1:], *install], check=True, env=plain_environment())
    return prefix


def plain_environment():
    """None of the tests' variables. Only the compiled emulator is shared, to save a minute."""
    kept = {name: os.environ[name] for name in ("HOME", "PATH", "CXX") if name in os.environ}
    return kept | {build.CACHE: str(build.cache()), "CUDA_DEVICE_MAX_CONNECTIONS": "1"}


def test_the_wheel_alone_takes_the_example_through_a_kill(prefix, tmp_path):
    folder = shutil.copytree(ROOT / "examples/megatron_script", tmp_path / "example")
    # Megatron-LM has a package of this name, as the checkout does.
    (folder / "tests.py").write_text('raise SystemExit("these are the tests of a user")')
    # These have the names of everstep's own packages.
    for name in ("elastic", "health", "ntp", "trainer"):
        (folder / f"{name}.py").write_text('raise SystemExit("this is a module of a user")')
    terminal = {"cwd": folder, "env": plain_environment() | {"DEMO_DIR": str(folder)}, "text": True}
    program = prefix / "bin/everstep"
    emulate = "emulate", "--gpus", "2", "--"

    def everstep(*words):
        ended = subprocess.run([program, *words], capture_output=True, **terminal)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    emulator, *path = json.loads(everstep(*emulate, "python", "-c", WHERE_IT_IMPORTS))
    assert Path(emulator).is_relative_to(prefix)
    in_checkout = [entry for entry in path if Path(entry).is_relative_to(ROOT)]
    assert all(Path(entry).is_relative_to(sys.prefix) for entry in in_checkout)

    package = Path(emulator).parents[3]
    assert str(package) in "".join(everstep("--help").split())
    for pattern in "docs/*.md", "deploy/prometheus/*", "deploy/grafana/*":
        shipped = {each.name for each in package.glob(pattern)}
        assert shipped == {each.name for each in ROOT.glob(pattern)}

    flags = shlex.split((folder / "args.txt").read_text(), comments=True)
    flags += shlex.split("--tensor-model-parallel-size 1 --train-iters 12")
    flags += shlex.split("--save checkpoints --save-interval 100")
    launch = "everstep", "megatron", "--nproc-per-node", "2", "pretrain.py", *flags
    # The script waits while this file exists, so that the job cannot end before the fault.
    pause = folder / "pause-after-3"
    pause.touch()
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen([program, *emulate, *launch], **output, **terminal) as job:
        try:
            for line in job.stdout:
                print(line, end="")
                if "iteration 3 | exact loss" in line:
                    break
            fault = "sigkill", "--slot", "1.0", "--at-step", "6", "--yes"
            everstep("inject", "checkpoints", *fault)
            assert json.loads(everstep("status", "checkpoints", "--json"))["loop"] == "megatron"
            pause.unlink()
            print(job.stdout.read())
            assert job.wait() == 0
        finally:
            pause.unlink(missing_ok=True)
            job.terminate()

    summary = json.loads((folder / "checkpoints/run/summary.json").read_text())
    assert [each["action"] for each in summary["failures"]] == ["DROP_REPLICA"]
    assert (summary["outcome"], summary["lost_steps"]) == ("completed", 0)
    assert (folder / "checkpoints/latest_checkpointed_iteration.txt").read_text() == "12"
