"""The output, files, TensorBoard and W&B logs, and checkpoints of a job that loses a node."""

import json
import os
import re
import shutil
import socket
import sys
import time
from collections import defaultdict
from html import unescape
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from everstep.elastic.run_files.time_breakdown import RECOVERING
from everstep.health.formatting import duration
from everstep.trainer.tools.weights.megatron_model import hf_config_of, saved_settings
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.megatron.support import PROGRAMS
from tests.megatron.support.commands import everstep
from tests.megatron.support.installation import find_optional_packages
from tests.megatron.support.jobs import TINY, kill, run_job
from tests.megatron.support.loggers import LOGGERS, await_first_goodput, history, incidents

SCRIPT = PROGRAMS / "pretrain_with_logits.py"
LLAMA = """--swiglu --normalization RMSNorm --position-embedding-type rope --disable-bias-linear
--group-query-attention --num-query-groups 2 --ffn-hidden-size 48 --init-method-std 0.2"""
UNTIED = "--untie-embeddings-and-output-weights"
ITERATIONS = [1, 2, 3, 4, 5, 6]
PEAK_FLOPS = 10**9
SPEED_CURVES = {
    "tokens_per_second_per_gpu": "tokens_per_second_per_gpu",
    "tflops_per_gpu": "tflops_per_gpu",
    "model_flops_utilization": "mfu",
    "peak_memory_bytes": "peak_memory_bytes",
}
"""Each with its field in steps.jsonl."""


@pytest.fixture(scope="module", autouse=True)
def optional_packages():
    with patch.object(sys, "path", [*sys.path]):
        find_optional_packages()
        yield


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("left")
    offline = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
    with patch.dict(os.environ, offline, WANDB_CACHE_DIR=str(folder / "cache")):
        job = run_job(
            folder,
            *(SMALL, LOCAL_LAYERS, LLAMA, UNTIED, LOGGERS),
            f"--use-rope-scaling --save {folder}/saved --save-interval 2",
            gpus=1,
            nodes=3,
            spares=1,
            # Iteration 4 is logged, and is redone with its evaluation.
            faults=[kill(3, "evaluation", replica=1)],
            settings=[f"model.peak_flops={PEAK_FLOPS}"],
            script=SCRIPT,
            patches=[find_optional_packages, await_first_goodput],
        )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert len(job.entries("plan")) == 2
    return job


def test_the_output_has_megatrons_log_to_its_last_line_and_its_arguments_once(job):
    output = job.run.output
    assert output.count("- end of arguments -") == output.count("  hidden_size ..") == 1
    logged = [int(each) for each in re.findall(r"\] iteration +(\d+)/", output)]
    assert sorted(set(logged)) == ITERATIONS and logged.count(4) == 2
    assert "validation loss at iteration 6 on test set" in output
    assert "=== everstep" not in output
    logs = "".join(each.read_text() for each in (job.folder / "run/logs").glob("node*.log"))
    assert logs.count("- end of arguments -") == 2


def test_one_grep_finds_every_line_that_no_rank_has_printed(job):
    logs = "".join(each.read_text() for each in (job.folder / "run/logs").glob("node*.log"))
    added = [line for line in job.run.output.splitlines() if line not in logs]
    assert len(added) > 5
    assert [line for line in added if "everstep: " not in line] == []


def test_status_report_and_summary_count_in_iterations(job):
    run = job.folder / "run"
    status = everstep("status", run, "--verbose").output
    for words in (
        "2 replicas of TP1 x PP1",
        "after every iteration, on two nodes",
    ):
        assert words in status
    assert "iter_0000006" in status and "TP by replica" not in status and "slowest" not in status
    assert everstep("report", run, "--output", run / "report.html").exit_code == 0
    page = (run / "report.html").read_text().partition("<h2>Configuration")[0]
    assert "loading the snapshot" in page
    assert not re.search("moving shards|TP by replica|does not know|clock was changed", page)
    summary = job.run.summary
    assert (summary["loop"], summary["first_step"], summary["lost_steps"]) == ("megatron", 0, 0)
    assert [line["step"] for line in job.run.steps if "save_seconds" in line] == [2, 4]
    time_breakdown, journal = summary["ledger"], job.run.journal
    assert all(
        time_breakdown[state] > 0 for state in ("startup", "redo", "rebuild", "reshard", "resume")
    )
    assert sum(time_breakdown.values()) == pytest.approx(
        journal[-1]["at"] - journal[0]["at"], abs=0.01
    )


def test_console_status_and_report_tell_the_failure_alike(job):
    run, (failure,) = job.folder / "run", job.entries("failure")
    (incident,) = json.loads(everstep("status", run, "--json").output)["incidents"]
    paused = sum(job.run.summary["ledger"][state] for state in RECOVERING)
    assert incident["seconds"] == pytest.approx(paused, abs=0.01)
    # Megatron's own log says how many iterations ran twice.
    repeated = len(re.findall(r"\] iteration +\d+/", job.run.output)) - len(ITERATIONS)
    for fact in (
        time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(failure["fault_at"])),
        f"host {socket.gethostname()}, {failure['gpu']}, iteration 4: node1/0 failed",
        "SIGKILL. The job moved the work to spare GPUs",
        f"resumed after {duration(incident['seconds'])}, and repeated {repeated} iteration",
    ):
        assert fact in incident["line"]
    everstep("report", run, "--output", run / "report.html")
    page, _, settings = unescape((run / "report.html").read_text()).partition("<h2>Configuration")
    console = "\n".join(re.findall(r"^everstep: .*", job.run.output, re.MULTILINE))
    for view in console, " ".join(everstep("status", run).output.split()), page:
        assert incident["line"] in view
        assert not re.search(r"(?i)\bstep \d|generation|slot|reshard", re.sub("<.*?>", " ", view))
    assert "Megatron averages its next logged losses" in console
    assert "measured no save" not in page
    assert "--swiglu" in settings and "learning_rate" not in settings


def test_tensorboard_has_each_iteration_once(job):
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    files, points = sorted(job.folder.glob("curves/events.*")), defaultdict(list)
    for file in files:
        for event in LegacyEventFileLoader(str(file)).Load():
            for value in event.summary.value:
                points[value.tag].append((event.step, value.simple_value))
    assert len(files) == 2
    assert points["focal loss"] == [(line["step"] + 1, line["loss"]) for line in job.run.steps]
    assert [step for step, _ in points["focal loss vs samples"]] == [8 * n for n in ITERATIONS]
    assert [step for step, _ in points["grad-norm"]] == ITERATIONS
    for name in SPEED_CURVES:
        assert [step for step, _ in points[f"speed/{name}"]] == ITERATIONS
    assert points["speed/peak_memory_bytes"][-1][1] == job.run.steps[-1]["peak_memory_bytes"]


def test_steps_and_status_have_throughput_mfu_and_the_memory_of_the_fullest_rank(job):
    ranks, last = job.ranks.ranks, job.run.steps[-1]
    flops = ranks[0].flops / len(ITERATIONS)
    assert last["tokens_per_second_per_gpu"] == pytest.approx(8 * 16 / 2 / last["seconds"])
    assert last["tflops_per_gpu"] == pytest.approx(flops / 2 / last["seconds"] / 1e12)
    assert last["mfu"] == pytest.approx(flops / 2 / last["seconds"] / PEAK_FLOPS)
    assert last["peak_memory_bytes"] == max(rank.peak_bytes for rank in ranks)
    progress = json.loads(everstep("status", job.folder / "run", "--json").output)["progress"]
    assert all(progress[field] > 0 for field in SPEED_CURVES.values())
    status = everstep("status", job.folder / "run", "--verbose").output
    assert all(name in status for name in ("tokens/s/GPU", "TFLOP/s/GPU", "MFU", "peak memory"))


def test_the_last_offline_run_of_wandb_has_each_iteration_once(job):
    first, last = sorted(job.folder.glob("wandb/offline-run-*/*.wandb"))
    assert first.name == last.name
    assert Path(f"{first}.synced").exists() and not Path(f"{last}.synced").exists()
    losses = [(row["_step"], row["focal loss"]) for row in history(last)]
    assert losses == [(line["step"] + 1, line["loss"]) for line in job.run.steps]
    assert all(row[f"speed/{name}"] > 0 for row in history(last) for name in SPEED_CURVES)


def test_tensorboard_and_wandb_have_the_gpus_the_goodput_and_the_incident(job):
    from tests.support.curves import curve, texts

    status = json.loads(everstep("status", job.folder / "run", "--json").output)
    (incident,) = status["incidents"]
    last = max(job.folder.glob("wandb/offline-run-*/*.wandb"))
    assert texts(job.folder) == [(4, incident["line"])]
    assert incidents(last) == [incident["line"]]
    # The spare does not count until it has replaced the lost GPU.
    gpus = [(row["_step"], row["everstep/gpus_in_use"]) for row in history(last)]
    assert curve(job.folder, "everstep/gpus_in_use") == gpus == [(n, 2) for n in ITERATIONS]
    goodput = {
        it["_step"]: it["everstep/goodput"] for it in history(last) if "everstep/goodput" in it
    }
    assert dict(curve(job.folder, "everstep/goodput")) == pytest.approx(goodput)
    first_after_recovery = job.entries("plan")[1]["resume_step"] + 1
    assert 0 < goodput[first_after_recovery] < 1


def test_ls_and_verify_read_the_run_or_its_save_directory(job):
    for where in ("run", "saved"):
        _, *rows = everstep("checkpoint", "ls", job.folder / where).output.splitlines()
        assert [row.split()[:2] for row in rows] == [[f"iter_000000{n}", f"{n}"] for n in (6, 4, 2)]
        assert [row.partition("torch_dist")[2].strip() for row in rows] == [
            *("complete, latest", "complete", "complete")
        ]
        verified = everstep("checkpoint", "verify", job.folder / where)
        assert (verified.exit_code, verified.output.count(": sound")) == (0, 3), verified.output


def test_verify_names_each_damage(job, tmp_path):
    save = shutil.copytree(job.folder / "saved", tmp_path / "saved")
    (save / "iter_0000002/__1_0.distcp").unlink()
    os.truncate(save / "iter_0000004/__0_0.distcp", 1000)
    content = bytearray((flipped := save / "iter_0000006/__1_0.distcp").read_bytes())
    content[::997] = bytes(each ^ 1 for each in content[::997])
    flipped.write_bytes(content)
    verified = everstep("checkpoint", "verify", save)
    assert verified.exit_code == 1
    assert "iter_0000002/__1_0.distcp: missing" in verified.output
    assert "iter_0000004/__0_0.distcp: truncated: it has 1,000 of" in verified.output
    assert re.search(r"0006/__1_0.distcp: \S+weight, from byte .* its CRC-32", verified.output)


def check_export(folder, where, out, family):
    from transformers import AutoModelForCausalLM

    # The script's own flag weights its loss, and leaves the logits alone.
    options = "--to", "hf", "--ignore-flags", "focus"
    exported = everstep("checkpoint", "export", folder / where, out, *options)
    assert exported.exit_code == 0, (exported.output, exported.exception)
    assert json.loads((out / "config.json").read_text())["model_type"] == family
    # Up to 0.19 a checkpoint has only the arguments.
    older = shutil.copytree(folder / "saved/iter_0000006", out.with_name("older"))
    (older / "run_config.yaml").unlink()
    by_arguments = hf_config_of(saved_settings(older), 64)
    assert by_arguments == hf_config_of(saved_settings(folder / "saved/iter_0000006"), 64)
    tokens, logits = torch.load(folder / "logits.pt")
    model, loaded = AutoModelForCausalLM.from_pretrained(out, output_loading_info=True)
    assert not any(loaded.values())
    torch.testing.assert_close(model(tokens).logits, logits, atol=1e-4, rtol=1e-4)


def test_the_export_has_megatrons_logits(job, tmp_path):
    check_export(job.folder, "run", tmp_path / "out", "llama")


def scale_the_last_norm():
    """A patch: the last pipeline stage has a module of its own, which adds no weight."""
    from megatron.core.transformer.transformer_block import TransformerBlock

    def build(block, *args, plain=TransformerBlock.__init__, **kwargs):
        plain(block, *args, **kwargs)
        if (norm := block.final_layernorm) is not None:

            class Doubling(type(norm)):
                def forward(self, states):
                    return 2 * super().forward(states)

            norm.__class__ = Doubling

    TransformerBlock.__init__ = build


@pytest.mark.chaos
def test_an_export_stops_at_a_class_that_only_the_last_stage_has(tmp_path):
    flags = "--num-layers 2 --pipeline-model-parallel-size 2 --train-iters 4 --save saved"
    job = run_job(tmp_path, *TINY, flags, "--save-interval 2", patches=[scale_the_last_norm])
    assert job.run.summary["outcome"] == "completed", job.run.output
    refused = everstep("checkpoint", "export", job.folder / "saved", tmp_path / "out", "--to=hf")
    assert refused.exit_code == 2 and "Megatron's (Doubling)" in " ".join(refused.output.split())
    assert not (tmp_path / "out").exists()


EXPERTS = "--num-experts 4 --moe-ffn-hidden-size 16 --expert-model-parallel-size 2"
FAMILIES = {
    "qwen2": "--add-qkv-bias --tensor-model-parallel-size 2 --verify-integrity",
    "qwen3": f"--qk-layernorm --kv-channels 16 {UNTIED}",
    "mistral": "--window-size 5,0 --rotary-seq-len-interpolation-factor 2 --rotary-base 500",
    "mixtral": EXPERTS,
    "qwen3_moe": f"{EXPERTS} --qk-layernorm --moe-layer-freq [0,1] --moe-router-pre-softmax",
    "smollm3": "--no-rope-freq 2 --position-embedding-type yarn --rotary-scaling-factor 4",
    "glm4_moe": f"""{EXPERTS} --rotary-percent 0.5 --moe-router-score-function sigmoid
    --moe-router-enable-expert-bias --moe-shared-expert-intermediate-size 16""",
}


@pytest.mark.chaos
@pytest.mark.parametrize("family", FAMILIES)
def test_other_families_have_megatrons_logits_too(stock, tmp_path, family):
    flags = SMALL, LOCAL_LAYERS, LLAMA, FAMILIES[family], "--save saved --save-interval 6"
    folder = stock(*flags, ranks=2, script=SCRIPT).folder
    check_export(folder, "saved", tmp_path / "out", family)
    verified = everstep("checkpoint", "verify", folder / "saved")
    assert verified.exit_code == 0
    assert ("SHA-256" in verified.output) == ("--verify-integrity" in FAMILIES[family])
