"""examples/smollm2 trains real weights at reduced TP, as torchrun does without a failure.

It downloads the model, and keeps its first four layers. MEGATRON_LM names a checkout with
compiled dataset helpers. Without one, a script like pretrain_gpt.py runs on the installed Megatron.
"""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.add_ons import add_on
from tests.emulator.environment import variables
from tests.examples import EXAMPLES, run_example
from tests.safetensors_files import weights_in

DOWNLOAD = """
from huggingface_hub import hf_hub_download
for file in "config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json":
    hf_hub_download("HuggingFaceTB/SmolLM2-135M", file, local_dir="short")
"""
PRELUDE = 'everstep() { python -m everstep "$@"; }'
TORCHRUN = """
CUDA_DEVICE_MAX_CONNECTIONS=1 "$0" -m torch.distributed.run --standalone --nproc-per-node 6 \
    $MEGATRON_LM/pretrain_gpt.py $(cat start/megatron_flags.txt) $(grep -v '^#' args.txt) \
    --save stock --load stock > stock.log
"$0" -m everstep checkpoint export stock stock-tuned --to hf
"""


@pytest.fixture
def environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (code := tmp_path / "code").mkdir()
    similar = EXAMPLES.parent / "tests/gpu/stock_megatron/pretrain_plain.py"
    shutil.copy(similar, code / "pretrain_gpt.py")
    # Stock Megatron always runs make for its dataset helpers, and its wheel has no Makefile.
    (code / "make").symlink_to(shutil.which("true"))
    monkeypatch.setenv("PATH", str(code), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONPATH", str(add_on("optional")), prepend=os.pathsep)
    subprocess.run([sys.executable, "-c", DOWNLOAD], check=True)
    config = tmp_path / "short/config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"num_hidden_layers": 4}))
    checkout = os.environ.get("MEGATRON_LM", str(code))
    (options,) = re.findall('OPTIONS="(.*)"', (EXAMPLES / "smollm2/README.md").read_text())
    return variables(6) | {"MODEL": "short", "MEGATRON_LM": checkout, "OPTIONS": options}


def distance(ours, theirs):
    return sum(float((ours[name] - theirs[name]).square().sum()) for name in theirs) ** 0.5


def compare_with_torchrun(folder):
    steps = [*map(json.loads, (folder / "checkpoints/run/steps.jsonl").read_text().splitlines())]
    assert [step["degrees"] for step in steps[4:]] == [[[3], [2]]] * 8
    stock = re.findall(r"lm loss: (\S+)", (folder / "stock.log").read_text())
    losses = [step["loss"] for step in steps]
    errors = [abs(loss - float(logged)) for loss, logged in zip(losses, stock, strict=True)]
    # For the second iteration, Megatron 0.20 logs the mean of the first two.
    errors[1] = min(errors[1], abs((losses[0] + losses[1]) / 2 - float(stock[1])))
    start, ours, theirs = (weights_in(folder / name) for name in ("short", "tuned", "stock-tuned"))
    share = distance(ours, theirs) / distance(start, theirs)
    print("The losses differ by", *(f"{error:.1e}" for error in errors))
    print(f"The weights differ by {share:.1e} of what training changed.")
    assert max(errors) < 1e-4
    assert share < 1e-3


@pytest.mark.chaos
def test_smollm2_matches_torchrun_at_reduced_tp_and_loads_in_transformers(tmp_path, environment):
    printed = run_example("smollm2", tmp_path, environment, PRELUDE)
    before, after = map(float, re.findall(r"has a loss of (\S+)", printed))
    assert after < before

    subprocess.run(
        ["bash", "-ec", TORCHRUN, sys.executable], env=os.environ | environment, check=True
    )
    compare_with_torchrun(tmp_path)
