"""`everstep.train` on a Hugging Face model with frozen parameters, against transformers."""

import pytest
import torch
from torch.nn.functional import cross_entropy

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.trainer.own_loop.weights.chunk_file import read_index
from tests.e2e.scripts.command import kill, run_script
from tests.e2e.weights.in_float64 import AllInFloat64
from tests.e2e.weights.small_models import SIZES
from tests.support.forked import run_everstep

pytestmark = pytest.mark.chaos

transformers = pytest.importorskip("transformers")

STEPS, BATCH, RATE = 6, 4, 0.01
SCRIPT = """
import torch
import everstep

def loss(model, batch):
    labels = batch[:, 1:].masked_fill(batch[:, 1:] % 3 == 0, -100)
    return model(batch[:, :-1], labels=labels).sum(), (labels != -100).sum()

everstep.train(data=lambda: torch.load({tokens!r}), loss=loss, config={job})
"""
# The bias of the second layer's queries, keys and values is trained, and their weight is not.
OURS = ["embedding.*", "decoder.layers.0.*", "*.1.*linear_qkv.weight"]
THEIRS = ("embed_tokens", "layers.0.", "q_proj.weight", "k_proj.weight", "v_proj.weight")


def train_with_transformers(model, tokens):
    for name, each in model.named_parameters():
        each.requires_grad_(not any(part in name for part in THEIRS))
    trained = [each for each in model.parameters() if each.requires_grad]
    adam = torch.optim.AdamW(trained, RATE, (0.9, 0.95), 1e-3, weight_decay=0.1)
    for batch in tokens.split(BATCH):
        labels = batch[:, 1:].masked_fill(batch[:, 1:] % 3 == 0, -100)
        with AllInFloat64():
            loss = cross_entropy(model(batch[:, :-1]).logits.mT, labels)
        adam.zero_grad()
        loss.backward()
        yield loss.item(), torch.nn.utils.clip_grad_norm_(trained, 1.0).item()
        adam.step()


def test_a_script_fine_tunes_through_a_kill_and_a_resume_as_transformers_does(tmp_path):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model("qwen2", **SIZES, tie_word_embeddings=True)
    with AllInFloat64(), torch.no_grad():
        model = transformers.AutoModelForCausalLM.from_config(
            config, dtype=torch.float64, attn_implementation="eager"
        )
        for each in model.parameters():
            each.normal_(std=0.3)
    model.save_pretrained(folder := tmp_path / "base")
    before = {name: each.clone() for name, each in model.state_dict().items()}
    torch.save(tokens := torch.randint(256, (STEPS * BATCH, 13)), tmp_path / "tokens.pt")
    train = {"steps": STEPS, "global_batch_size": BATCH, "micro_batch_size": 2, "seq_length": 12}
    train |= {"learning_rate": RATE, "lr_decay_style": "constant", "warmup_steps": 0}
    train |= {"adam_epsilon": 1e-3, "weight_decay": 0.1, "no_weight_decay": []}
    job = {
        "model": {"hf": str(folder), "check": False},
        "checkpoint": {"initial": f"hf:{folder}", "every_steps": 2},
        "train": train | {"dtype": "float64", "freeze": OURS},
    }
    script = tmp_path / "mine.py"
    script.write_text(SCRIPT.format(tokens=str(tmp_path / "tokens.pt"), job=job))

    first = "--set parallel.tensor=2 --set parallel.replicas=2 --set train.steps=4"
    run = run_script(tmp_path, first, script, faults=[kill(1, "backward", 1, 1)])
    assert run.exit_code == 0, run.output
    assert run.steps[3]["degrees"] == [[2], [1]]
    second = "--set parallel.tensor=1 --set parallel.replicas=2 --set parallel.pipeline=2"
    second += " --set train.shard_optimizer=true --set train.optimizer_mirrors=0"
    run = run_script(tmp_path, second, script)
    assert run.exit_code == 0, run.output
    # megatron-core computes the rotary angles in float32.
    for ours, theirs in zip(run.steps, train_with_transformers(model, tokens), strict=True):
        assert (ours["loss"], ours["grad_norm"]) == pytest.approx(theirs, abs=1e-6)

    # Positions without a loss are computed too.
    assert len({each["flops"] for each in run.steps}) == 1 < len({e["tokens"] for e in run.steps})

    saved = list_checkpoints(str(run.directory / "checkpoints"))[0]
    assert (saved.manifest.step, saved.manifest.format) == (STEPS - 1, 5)
    names = {r.tensor for e in saved.manifest.shard_names() for r in read_index(saved, e).chunks}
    assert {name for name in names if "layers.0.mlp.linear_fc2" in name} == {
        "master.decoder.layers.0.mlp.linear_fc2.weight"
    }

    arguments = ["checkpoint", "export", str(run.directory), str(tmp_path / "out"), "--to", "hf"]
    assert run_everstep(arguments, log := tmp_path / "export.log", ())[0] == 0, log.read_text()
    exported = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out", dtype="auto")
    for name, each in model.named_parameters():
        ours = exported.get_parameter(name)
        assert torch.equal(ours, before[name]) != each.requires_grad, name
        torch.testing.assert_close(ours, each, rtol=0, atol=1e-6)


def test_a_script_cannot_name_two_models(tmp_path):
    script = SCRIPT.format(tokens="", job={"model": {"hf": "some/model"}})
    (tmp_path / "mine.py").write_text(script.replace("train(", "train(model=dict, "))
    run = run_script(tmp_path, tmp_path / "mine.py")
    assert run.exit_code == 2 and "Remove model= to train the Hugging Face" in run.output
