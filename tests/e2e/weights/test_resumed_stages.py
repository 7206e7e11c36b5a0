"""A real run that gets a new stage on resume, and the weights that it leaves."""

import json
from contextlib import chdir

import pytest
import torch

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.file import load
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.weights.initial import open_initial
from everstep.trainer.weights import commands
from tests.released.checks import everstep, steps_of
from tests.support.forked import run_everstep

pytestmark = pytest.mark.chaos

JOB = """
model: {num_layers: 1, hidden_size: 16, num_attention_heads: 2}
cluster: {nodes: 1, devices_per_node: 1}
data: {kind: mock}
train: {steps: 8, decay_steps: 8, warmup_steps: 2, global_batch_size: 2, micro_batch_size: 2,
        seq_length: 8, dtype: float64}
checkpoint: {every_steps: 2, keep: 10}
health: {heartbeat_timeout_seconds: 30}
"""
CHANGED = ("train.learning_rate=0.0005", "train.global_batch_size=3", "train.seq_length=12")
CHANGED += ("model.rotary_base=500",)
LISTED = (
    "train.stages=[{from_step: 4, learning_rate: 0.0005, schedule_from_step: 0, "
    "global_batch_size: 3, seq_length: 12, rotary_base: 500}]"
)


def command(run, *settings):
    return ["run", "job.yaml", "--run-dir", run, *(f"--set={each}" for each in settings)]


def trained(run):
    fields = ("step", "loss", "learning_rate", "tokens", "sample_digest")
    return [[step[name] for name in fields] for step in steps_of(run / "steps.jsonl")]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stages")
    (folder / "job.yaml").write_text(JOB)
    everstep(folder, *command("listed", LISTED))
    return folder


def test_a_confirmed_change_trains_like_the_stage_that_was_listed_from_the_start(folder):
    everstep(folder, *command("run", "train.steps=4"))
    with chdir(folder):
        code, _ = run_everstep(command("run", *CHANGED), log := folder / "refused.log")
    assert code == 2 and "from step 4: seq_length 8 -> 12" in log.read_text()
    said = everstep(folder, *command("run", *CHANGED, "train.steps=6"), "--new-stage")
    assert "The new training stage begins at step 4" in said
    everstep(folder, *command("run", *CHANGED))
    assert trained(folder / "run") == trained(folder / "listed")
    assert "resumes at step 2" in everstep(folder, *command("run", *CHANGED), "--from-step", "1")
    assert trained(folder / "run") == trained(folder / "listed")


def test_an_export_has_the_positions_of_the_stage_of_its_checkpoint(folder, tmp_path):
    early = min(each.manifest.step for each in list_checkpoints(f"{folder}/listed/checkpoints"))
    for step, wanted in ((None, (500, 12)), (early, (10_000, 8))):
        commands.export(folder / "listed", out := tmp_path / f"{step}", "hf", None, None, step=step)
        found = json.loads((out / "config.json").read_text())
        assert (found["rope_theta"], found["max_position_embeddings"]) == wanted


def test_a_sample_has_the_rotary_base_of_the_stage(folder, monkeypatch):
    seen = []
    monkeypatch.setattr(
        "everstep.trainer.weights.sample.continued",
        lambda model, config, *_: seen.append((model, config)) or [65],
    )
    commands.sample(folder / "listed", ["a"], 1, 0.0, 0, None)
    ((model, config),) = seen
    wanted = 500 ** -(torch.arange(0, 8, 2) / 8)
    assert torch.allclose(model.rotary_pos_emb.inv_freq.float(), wanted)
    assert config.train.seq_length == 12


def test_a_new_run_from_the_weights_needs_the_rotary_base_of_the_stage(folder):
    def opened(*settings):
        config = load(folder / "job.yaml", [f"checkpoint.initial={folder / 'listed'}", *settings])
        return open_initial(config, model_metadata(config).tensors)

    with pytest.raises(
        ModelRefused, match="rotary_base 500 in its stage 1, but the model has 10000"
    ):
        opened()
    assert opened("model.rotary_base=500").version.startswith("step-000000007")
