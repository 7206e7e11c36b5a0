"""What torchrun makes of the job: the checkpoint from which all runs start, and the references.

No seed changes them, so they are cached by their inputs, beside the emulator's builds.
"""

import fcntl
import hashlib
import shutil
import sys
from importlib.metadata import version
from pathlib import Path

from everstep.trainer.tools.emulator.build import cache
from tests.e2e.marathon.job import FLAGS, NODES, SOURCES, START, Job
from tests.emulator import ROOT
from tests.emulator.environment import ENGINE
from tests.gpu.stock_megatron.oracle import server, words

LIMIT_SECONDS = 1800


def prepare(job):
    """Write the job's files, with a checkpoint of iteration `START`."""
    job.write()
    shutil.copytree(_cached("start", _train_to_start).checkpoints, job.checkpoints)


def reference(ranks):
    """Return the job after an undisturbed run on so many GPUs."""

    def train(job):
        prepare(job)
        run_torchrun(job, ranks)

    return _cached(f"dp{ranks}", train)


def run_torchrun(job, ranks, flags=""):
    forks = server(True, module="tests.gpu.conformance.torchrun")
    options = f"--standalone --local-addr 127.0.0.1 --nproc-per-node {ranks}"
    log = job.folder / "torchrun.out"
    # A reference must have every point. Under everstep, the script gets no such help.
    environment = {"FLUSH_TENSORBOARD": "1"}
    line = words(options, job.script, *job.flags, flags)
    forks.ask([(line, job.folder, environment, log)], LIMIT_SECONDS)
    assert forks.answer(LIMIT_SECONDS) == [0], log.read_text()[-4000:]


def _train_to_start(job):
    """Train the first ten iterations and the last ten, and have Megatron skip the rest."""
    job.write()
    run_torchrun(job, NODES, "--exit-interval 10")
    run_torchrun(job, NODES, f"--exit-interval 10 --override-ckpt-iteration {START - 10}")


def _cached(name, train):
    folder = cache() / f"marathon-{_digest_of_inputs()}"
    folder.mkdir(parents=True, exist_ok=True)
    job = Job(folder / name)
    with (folder / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (job.folder / "done").exists():
            print(f"torchrun trains in {job.folder}.", flush=True)
            shutil.rmtree(job.folder, ignore_errors=True)
            train(job)
            shutil.rmtree(job.folder / "indexes")
            (job.folder / "done").touch()
    return job


def _digest_of_inputs():
    engine = sorted(each.name for each in ENGINE.glob("*.dist-info"))
    versions = sys.version, version("torch"), version("megatron-core"), engine
    digest = hashlib.sha256(repr((FLAGS, versions)).encode())
    emulator = [*ROOT.glob("trainer/tools/emulator/**/*.*"), *ROOT.glob("tests/emulator/**/*.*")]
    for path in Path(__file__), Path(__file__).with_name("job.py"), *SOURCES, *sorted(emulator):
        if "__pycache__" not in path.parts:
            digest.update(path.read_bytes())
    return digest.hexdigest()[:12]
