"""Recoveries with torch.compile, which Megatron uses by default and the other tests switch off.

Megatron wraps its functions on import, so these jobs cannot share the imports of the others.
"""

import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.e2e.torchrun.jobs import Job
from tests.emulator.environment import emulated_gpus
from tests.megatron.support import PROGRAMS, guests
from tests.megatron.support.jobs import SETTINGS, TINY, kill
from tests.megatron.support.numbered import SCRIPT
from tests.megatron.support.spares import WITH_SCRIPT, chaos
from tests.support.launcher import launch, wait_until_gone

RELU = "--squared-relu --no-bias-gelu-fusion"
ALLOCATED = *TINY, RELU, "--global-batch-size 2 --train-iters 8"
PADDED_AT_TP2 = """--tensor-model-parallel-size 3 --sequence-parallel --num-attention-heads 3
--hidden-size 24 --ffn-hidden-size 75 --seq-length 15 --num-layers 1 --eval-iters 0"""


@pytest.fixture
def run_compiled(tmp_path, monkeypatch):
    def run(*flags, gpus, fault, settings=(), transformer_engine=False, **variables):
        """Return the job, and what `pretrain_compiled.py` has noted of each forward pass."""
        (tmp_path / "faults.yaml").write_text(json.dumps([fault]))
        variables |= {
            "CUDA_DEVICE_MAX_CONNECTIONS": 1,
            "TORCHINDUCTOR_CACHE_DIR": tmp_path / "inductor",
            "TORCHINDUCTOR_COMPILE_THREADS": 2,
        }
        env = "env", "-u", "TORCHDYNAMO_DISABLE", *(f"{k}={v}" for k, v in variables.items())
        line = [f"megatron --nproc-per-node {gpus} --run-dir run --faults faults.yaml"]
        line += [f"--set {each}" for each in (*SETTINGS, *settings)]
        line += [str(PROGRAMS / "pretrain_compiled.py"), *flags]
        with (
            emulated_gpus(gpus, transformer_engine=transformer_engine),
            launch(" ".join(line).split(), (*env, sys.executable, "-m", "everstep")) as host,
        ):
            output = host.output.read()
            assert host.process.wait() == 0, output
            assert not wait_until_gone(host.descendants(), 10), host.left_over()
        job = Job(tmp_path)
        assert len(job.entries("failure")) == 1, output
        assert not job.entries("in_place_failed") and not job.entries("script_error"), output
        passes = [*map(json.loads, (tmp_path / "compiled").read_text().splitlines())]
        assert all(it["launches"] for it in passes), "a pass had no kernel for its static shape"
        return job, passes

    monkeypatch.chdir(tmp_path)
    return run


def kernels_in(folder):
    """The sources of the kernels that Inductor has generated and g++ has built."""
    sources = (it.with_suffix(".cpp") for it in folder.rglob("*.so"))
    return [it for it in sources if it.exists() and "kernel(" in it.read_text()]


def built_kernels(job):
    return len(kernels_in(job.folder / "inductor"))


def new_graphs(passes, gpu):
    """The number of graphs that each run of the script has traced on a GPU."""
    return [*{it["run"]: it["graphs"] for it in passes if it["gpu"] == gpu}.values()]


def processes(passes, gpu):
    return len({it["pid"] for it in passes if it["gpu"] == gpu})


def losses(job):
    return [line["loss"] for line in job.steps()]


@pytest.mark.parametrize("pool", ["subprocess", chaos("fork", "fork")])
def test_surviving_rank_keeps_its_kernels_and_can_still_compile(stock, run_compiled, pool):
    fault = kill(3, "backward", replica=1, heal_at_step=0)
    # If compiling takes long, the job would otherwise train on without the replica meanwhile.
    options = {"settings": ["parallel.min_replicas=2"], "TORCHINDUCTOR_WORKER_START": pool}
    job, passes = run_compiled(*TINY, RELU, gpus=2, fault=fault, **options)
    assert built_kernels(job) == 1
    assert [processes(passes, gpu) for gpu in (0, 1)] == [1, 2]
    cold = new_graphs(passes, 0)[0]
    assert [new_graphs(passes, gpu) for gpu in (0, 1)] == [[cold, 0], [cold, cold]]
    assert losses(job) == stock(*TINY, RELU, ranks=2, script=SCRIPT).losses


@pytest.mark.chaos
def test_warm_spare_compiles_nothing_when_it_joins(stock, run_compiled):
    job, passes = run_compiled(
        *TINY,
        RELU,
        gpus=3,
        fault=kill(4, "backward", replica=1),
        settings=["cluster.spare_devices=1", *WITH_SCRIPT],
        AWAITED_EVENT="spare_warmed",
    )
    assert [it["why_not"] for it in job.entries("spare_warmed")] == [None]
    assert new_graphs(passes, 2) == [0]
    assert built_kernels(job) == 2, "the spare must have built one in its own cache"
    assert losses(job) == stock(*TINY, RELU, ranks=2, script=SCRIPT).losses


@pytest.mark.chaos
def test_guest_compiles_for_its_padded_shapes_and_the_other_ranks_do_not(stock, run_compiled):
    flags = guests.FLAGS, RELU, PADDED_AT_TP2
    engine = {"transformer_engine": True}
    fault = kill(3, "backward", replica=1, slot=2)
    job, passes = run_compiled(*flags, gpus=6, fault=fault, settings=guests.SETTINGS, **engine)
    assert guests.degrees(job) == [[3, 3], [3, 2]]
    assert built_kernels(job) == 2
    assert [processes(passes, gpu) for gpu in range(5)] == [1] * 5
    assert [gpu for gpu in range(5) if new_graphs(passes, gpu)[-1]] == [3, 4]
    expected = stock(*flags, ranks=6, script=SCRIPT, **engine).losses
    assert losses(job) == pytest.approx(expected, abs=1e-5)


def run_allocation():
    """Train up to six iterations on a new node, and return how many kernels g++ has built there."""
    line = ["megatron --nproc-per-node 1 --run-dir run", *(f"--set {it}" for it in SETTINGS)]
    line += [str(PROGRAMS / "pretrain_compiled.py"), *ALLOCATED]
    line += ["--save saved --load saved --save-interval 6 --exit-interval 6"]
    unset = "TORCHDYNAMO_DISABLE", "TORCHINDUCTOR_CACHE_DIR"
    with TemporaryDirectory() as node, emulated_gpus(1):
        # Its path is part of a kernel's key.
        compiler = Path("g++").absolute()
        compiler.write_text(f'#!/bin/sh\necho "$@" >> {node}/commands\nexec g++ "$@"\n')
        compiler.chmod(0o755)
        env = ["env", *(f"--unset={name}" for name in unset), "CUDA_DEVICE_MAX_CONNECTIONS=1"]
        env += [f"TMPDIR={node}", f"HOME={node}", f"CXX={compiler}"]
        env += ["TORCHINDUCTOR_COMPILE_THREADS=2", "AWAITED_FILE=run/logs/kernels-first.zip"]
        with launch(" ".join(line).split(), (*env, sys.executable, "-m", "everstep")) as host:
            output = host.output.read()
            assert host.process.wait() in (0, 18), output
        commands = Path(node, "commands").read_text()
        return sum(str(it) in commands for it in kernels_in(Path(node)))


@pytest.mark.chaos
def test_next_allocation_builds_no_kernel_again(stock, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert [run_allocation(), run_allocation()] == [1, 0]
    passes = [*map(json.loads, (tmp_path / "compiled").read_text().splitlines())]
    assert all(it["launches"] for it in passes)
    assert losses(Job(tmp_path)) == stock(*ALLOCATED, script=SCRIPT).losses
