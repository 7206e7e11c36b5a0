"""The job that a script of Megatron-LM becomes, and its refusals, on a host without GPUs.

These tests need Megatron-LM's package, which `make test-stock-megatron` has.
"""

import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import yaml

from tests.add_ons import add_on, how_to_install
from tests.e2e.scripts.command import kill, run_script
from tests.e2e.scripts.focal_job import BASE, SCRIPT, STEPS

pytestmark = pytest.mark.skipif(not find_spec("megatron.training"), reason="megatron-core is old")

ROOT = Path(__file__).parents[3]
OLDER = add_on("megatron19")


def job_in(output):
    return yaml.safe_load(output[output.index("\njob: ") :])


def dry_run(folder, options, *flags):
    run = run_script(folder, "--dry-run", options, SCRIPT, BASE, *flags)
    assert run.exit_code == 0 and not (run.directory / "journal.jsonl").exists(), run.output
    return job_in(run.output), run.output


def test_flags_that_need_gpus_and_kernels_become_a_job(tmp_path):
    job, output = dry_run(
        tmp_path,
        "--nnodes 5 --nproc-per-node 8 --set cluster.spare_devices=8",
        """--tensor-model-parallel-size 2 --pipeline-model-parallel-size 2 --sequence-parallel
        --context-parallel-size 2 --num-experts 8 --expert-model-parallel-size 4 --bf16
        --expert-tensor-parallel-size 1 --disable-bias-linear --moe-grouped-gemm --fp8-format e4m3
        --use-distributed-optimizer --num-distributed-optimizer-instances 2 --qk-clip
        --train-samples 100 --step-batch-size-schedule 0:4,96:8,288:16 --enable-ft-package""",
        f"--save {tmp_path}/new --save-interval 3 --load {tmp_path}/old --ckpt-step 5",
        f"--tensorboard-dir {tmp_path}/curves",
        "--moe-token-dispatcher-type flex --moe-router-dtype fp32 --tp-comm-overlap",
    )
    assert "of host memory for 2 snapshots, 2 backups for another node and Megatron's" in output
    assert "# If a GPU is lost, spares take the lost ranks" in output
    assert "# --enable-ft-package: Switched off" in output
    assert job["script"]["world_size"] == 32
    assert job["parallel"] == {"tensor": 2, "pipeline": 2, "replicas": 8}
    assert (job["megatron"]["context"], job["megatron"]["replicas_together"]) == (2, 4)
    assert (job["megatron"]["neighbors"], job["megatron"]["neighbors_share_host"]) == (4, True)
    assert job["megatron"]["load"] == {"folder": f"{tmp_path}/old", "step": 5}
    ramp = [{"samples": 4, "steps": 2}, {"samples": 8, "steps": 2}]
    assert (job["train"]["steps"], job["train"]["batch_ramp"]) == (9, ramp)
    assert job["checkpoint"].items() >= {"location": f"{tmp_path}/new", "every_steps": 3}.items()
    assert not any((tmp_path / name).exists() for name in ("new", "curves"))


def test_without_a_number_of_gpus_it_is_the_smallest_job(tmp_path):
    flags = "--pipeline-model-parallel-size 2 --context-parallel-size 2 --use-tp-pp-dp-mapping"
    job, output = dry_run(tmp_path, "", STEPS, flags)
    assert job["parallel"]["replicas"] == job["megatron"]["adjacent_replicas"] == 2
    assert job["checkpoint"]["every_seconds"] is None and "There is no --save" in output


def test_a_dry_run_says_what_a_lost_gpu_costs_and_what_forbids_a_guest(tmp_path):
    options = "--nproc-per-node 8 --set megatron.damaged_replicas=guest"
    flags = STEPS, "--tensor-model-parallel-size 4"
    job, output = dry_run(tmp_path, options, *flags)
    assert "1 guest at TP3" in output
    assert "# On this machine, --transformer-impl transformer_engine needs" in output
    fp8 = "--bf16 --fp8-format hybrid --kv-channels 4"
    job, _ = dry_run(tmp_path, options, *flags, fp8)
    assert job["megatron"]["guests"]["degrees"] == [1, 2, 4]


def test_a_dry_run_names_the_cp_flag_that_rules_out_a_degree(tmp_path):
    options = "--nnodes 2 --nproc-per-node 8 --set megatron.damaged_replicas=guest"
    flags = "--tensor-model-parallel-size 4 --context-parallel-size 2 --cp-comm-type all_gather"
    job, output = dry_run(tmp_path, options, STEPS, flags)
    assert job["megatron"]["guests"]["degrees"] == [1, 2, 4]
    assert "--cp-comm-type is all_gather" in output


@pytest.mark.parametrize(
    ("options", "flags", "words"),
    [
        ("", "", "everstep emulate"),
        ("--dry-run", "--flag-of-a-fork", "unrecognized arguments: --flag-of-a-fork"),
        ("--dry-run", "--set cluster.spare_devices=1", "put it before the script's name"),
        ("--nproc-per-node 3", "--tensor-model-parallel-size 2", "multiple of 2"),
    ],
)
def test_a_job_that_cannot_run_is_refused_once(tmp_path, options, flags, words):
    run = run_script(tmp_path, options, SCRIPT, BASE, STEPS, flags)
    assert run.exit_code == 2 and run.output.count(words) == 1, run.output


def test_a_dry_run_refuses_a_fault_that_the_job_would_refuse(tmp_path):
    faults = [kill(1, "backward", replica=5, slot=0)]
    run = run_script(tmp_path, "--dry-run --nproc-per-node 2", SCRIPT, BASE, STEPS, faults=faults)
    assert run.exit_code == 2 and "target.replica" in run.output, run.output


ON_AN_OLDER = """
from megatron.core import package_info
from megatron.training import pretrain
from megatron.training.arguments import parse_and_validate_args

def own_flags(parser):
    parser.add_argument("--flag-of-a-fork", action="store_true")
    return parser

assert package_info.MINOR == 19
parse_and_validate_args(own_flags, args_defaults={"tokenizer_type": "NullTokenizer"})
pretrain(None, None, None, None)
"""


@pytest.mark.skipif(not OLDER.exists(), reason=how_to_install("megatron19"))
def test_an_older_megatron_beside_a_script_is_used_and_has_all_names(tmp_path):
    shutil.copytree(OLDER / "megatron", tmp_path / "megatron")
    (tmp_path / "pretrain.py").write_text(ON_AN_OLDER)
    line = f"megatron --dry-run {tmp_path}/pretrain.py {BASE} {STEPS} --flag-of-a-fork"
    environment = os.environ | {"PYTHONPATH": str(ROOT / "src")}
    command = [sys.executable, "-m", "everstep", *line.split()]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert (
        "protection: restarts" not in ended.stdout and job_in(ended.stdout)["train"]["steps"] == 6
    )
