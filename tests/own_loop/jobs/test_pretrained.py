"""A published model from the hub, through a job with a failure, and back."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.data.hub import model_file

pytestmark = pytest.mark.chaos
NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
JOB = f"""
model: {{hf: {NAME}}}
checkpoint: {{initial: "hf:{NAME}"}}
cluster: {{nodes: 1, devices_per_node: 3}}
parallel: {{tensor: 3, replicas: 1}}
data: {{kind: megatron, path: tokens}}
train: {{steps: 5, global_batch_size: 1, micro_batch_size: 1, seq_length: 16, dtype: float32,
  learning_rate: 1.0e-6}}
"""
KILL = "[{at_step: 2, phase: backward, target: {replica: 0, slot: 1}, kind: sigkill}]"
TEXT = "The river rises in the hills and flows through three towns before it reaches the sea."


def everstep(line, *more):
    command = [sys.executable, "-m", "everstep", *line.split(), *more]
    ended = subprocess.run(command, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.fixture
def transformers(tmp_path, monkeypatch):
    """The package, in a folder with the job and its tokens."""
    package = pytest.importorskip("transformers")
    try:
        tokenizer = model_file(NAME, "tokenizer.json")
    except ModelRefused as error:
        pytest.skip(str(error))
    monkeypatch.chdir(tmp_path)
    for name, text in {"job.yaml": JOB, "faults.yaml": KILL, "text.txt": TEXT}.items():
        Path(name).write_text(text)
    everstep(f"data build text.txt --out tokens --workers 1 --tokenizer hf:{tokenizer}")
    return package


def test_smollm2_is_trained_further_and_exported(transformers):
    assert "134,515,008 parameters" in everstep("plan job.yaml")
    everstep("run job.yaml --run-dir run --faults faults.yaml")
    everstep("checkpoint export run --to hf out")

    words = transformers.AutoTokenizer.from_pretrained("out")
    trained = transformers.LlamaForCausalLM.from_pretrained("out")
    prompt = words("The capital of France is", return_tensors="pt")
    assert "Paris" in words.decode(trained.generate(**prompt, max_new_tokens=3)[0])


def test_it_has_the_published_loss_and_weights_if_nothing_is_learnt(transformers):
    from safetensors.torch import load_file
    from torch.nn.functional import cross_entropy

    # Counted by samples, the warm-up begins with a rate of 0.
    everstep("run job.yaml --run-dir run --set train.steps=1 --set train.schedule_by_samples=true")
    everstep("checkpoint export run --to hf out --dtype bfloat16")

    ids = transformers.AutoTokenizer.from_pretrained("out")(TEXT, return_tensors="pt").input_ids
    assert ids.shape == (1, 17), "the text is one sample"
    logits = transformers.LlamaForCausalLM.from_pretrained(NAME, dtype="float32")(ids).logits
    # Its own loss sums the vocabulary in float32, which on some processors is off by 1.5e-5.
    loss = cross_entropy(logits[0, :-1].double(), ids[0, 1:]).item()
    step = json.loads(Path("run/steps.jsonl").read_text())
    assert step["degrees"] == [[3]]
    assert step["loss"] == pytest.approx(loss, abs=1e-5)

    published = load_file(model_file(NAME, "model.safetensors"))
    ours = {k: v for file in Path("out").glob("*.safetensors") for k, v in load_file(file).items()}
    assert ours.keys() == published.keys()
    assert all(ours[name].equal(each) for name, each in published.items())
