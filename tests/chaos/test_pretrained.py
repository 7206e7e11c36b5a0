"""A published model from the hub, through a job with a failure, and back."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from everstep.ntp.layout.description import ModelRefused
from everstep.trainer.config.hub import model_file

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


def test_smollm2_is_trained_further_and_exported(tmp_path, monkeypatch):
    transformers = pytest.importorskip("transformers")
    try:
        tokenizer = model_file(NAME, "tokenizer.json")
    except ModelRefused as error:
        pytest.skip(str(error))
    monkeypatch.chdir(tmp_path)
    for name, text in {"job.yaml": JOB, "faults.yaml": KILL, "text.txt": TEXT}.items():
        Path(name).write_text(text)
    everstep(f"data build text.txt --out tokens --workers 1 --tokenizer hf:{tokenizer}")
    assert "134,515,008 parameters" in everstep("plan job.yaml")
    everstep("run job.yaml --run-dir run --faults faults.yaml")
    everstep("checkpoint export run --to hf out")

    words = transformers.AutoTokenizer.from_pretrained("out")
    trained = transformers.LlamaForCausalLM.from_pretrained("out")
    prompt = words("The capital of France is", return_tensors="pt")
    assert "Paris" in words.decode(trained.generate(**prompt, max_new_tokens=3)[0])

    ids = words(TEXT, return_tensors="pt").input_ids
    assert ids.shape == (1, 17), "the text is one sample"
    # In float32 its own rounding is beyond the tolerance on some processors.
    published = transformers.LlamaForCausalLM.from_pretrained(NAME, dtype="float64")
    first = json.loads(Path("run/steps.jsonl").read_text().splitlines()[0])
    assert first["loss"] == pytest.approx(published(ids, labels=ids).loss.item(), abs=1e-5)


def test_its_weights_come_back_bit_for_bit_if_nothing_is_learnt(tmp_path, monkeypatch):
    from safetensors.torch import load_file

    try:
        published = load_file(model_file(NAME, "model.safetensors"))
    except ModelRefused as error:
        pytest.skip(str(error))
    monkeypatch.chdir(tmp_path)
    Path("job.yaml").write_text(JOB)
    # Counted by samples, the warm-up begins with a rate of 0.
    still = "data={kind: mock}", "train.steps=1", "train.schedule_by_samples=true"
    everstep("run job.yaml --run-dir run", *(f"--set={each}" for each in still))
    everstep("checkpoint export run --to hf out --dtype bfloat16")
    ours = {k: v for file in Path("out").glob("*.safetensors") for k, v in load_file(file).items()}
    assert ours.keys() == published.keys()
    assert all(ours[name].equal(each) for name, each in published.items())
