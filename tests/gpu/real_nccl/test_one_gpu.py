"""With a single GPU, the ranks of the demo and of the GPU check share it."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from everstep.trainer.tools.emulator import sharing
from everstep.trainer.tools.selftest.gpu_check.catalog import MAIN_PATH
from tests.emulator.environment import emulated_gpus

TORCHRUN = "torch.distributed.run", "--standalone", "--nproc-per-node=2", "-m", __name__


def on_one_gpu(folder, *words):
    with emulated_gpus(1):
        subprocess.run([sys.executable, "-m", *words], cwd=folder, check=True)


def test_two_ranks_of_torchrun_add_up_on_one_gpu(request):
    with emulated_gpus(1), sharing.shared_gpus(2, 1):
        subprocess.run([sys.executable, "-m", *TORCHRUN], cwd=request.config.rootpath, check=True)


def test_the_variable_alone_shares_nothing():
    program = "import os; assert os.environ['LOCAL_RANK'] == '1'"
    variables = os.environ | {sharing.VARIABLE: "2/1", "LOCAL_RANK": "1"}
    subprocess.run([sys.executable, "-c", f"import everstep; {program}"], env=variables, check=True)


@pytest.mark.chaos
def test_the_demo_matches_torchrun(tmp_path, capfd):
    on_one_gpu(tmp_path, "everstep", "demo")
    assert "share this machine's one GPU" in capfd.readouterr().out


@pytest.mark.chaos
def test_the_recoveries_of_the_gpu_check_pass_and_measure_no_time(tmp_path):
    only = (f"--only={it}" for it in (*MAIN_PATH, "in place", "hangs"))
    on_one_gpu(tmp_path, "everstep", "gpu-check", *only)
    rows = json.loads((tmp_path / "gpu-check.json").read_text())["rows"]
    assert {it["check"] for it in rows if it["verdict"] == "holds"} > {*MAIN_PATH}
    assert all(it["verdict"] != "measured" for it in rows if it["what"].endswith((", s", ", ms")))


@pytest.mark.chaos
def test_the_bundle_is_all_that_a_machine_with_torch_needs(tmp_path, request, monkeypatch):
    root = request.config.rootpath
    subprocess.run(["git", "clone", "--quiet", root, tmp_path], check=True)
    make = ["make", "-C", tmp_path, f"PYTHON={sys.executable}"]
    version = "{}.{}".format(*sys.version_info)
    subprocess.run([*make, "gpu-bundle", f"BUNDLE_PYTHON={version}", "BUNDLE_ARCH=90"], check=True)
    # The stubs stand in for the extension, which would need all of CUDA's libraries.
    (tmp_path / "build/bundle/extension.so").touch()
    monkeypatch.setenv("PYTHONPATH", str(Path(torch.__file__).parents[1]))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    with emulated_gpus(1):
        check = "gpu-check", "DRIVER=stub", "CHECK_FLAGS=--only products"
        subprocess.run([*make, *check], check=True)
    results = json.loads((tmp_path / "gpu-check.json").read_text())
    assert results["versions"]["transformer_engine_cu13"] and results["holds"]
    assert any(it["verdict"] == "holds" for it in results["rows"])


@pytest.mark.chaos
@pytest.mark.skipif("MEGATRON_LM" not in os.environ, reason="it needs a checkout in MEGATRON_LM")
def test_the_benchmark_compares_the_launchers_and_says_that_the_gpu_is_not_real(request, capfd):
    options = "--model=tiny", "--iterations=6", f"--megatron-lm={os.environ['MEGATRON_LM']}"
    with emulated_gpus(1, transformer_engine=True):
        command = [sys.executable, "-m", "benchmarks.one_gpu", *options]
        subprocess.run(command, cwd=request.config.rootpath, check=True)
    table = capfd.readouterr().out
    assert "NO REAL GPU" in table and "torchrun" in table and table.count("everstep") == 2


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    dist.all_reduce(value := torch.ones(1, device="cuda"))
    assert value.item() == 2
    # The stubs' kernels send nothing through NCCL's sockets, and a destroy would wait for that.
    dist.barrier()
    os._exit(0)
