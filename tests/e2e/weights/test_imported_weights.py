"""Added tokens, padding and cut layers in checkpoint.initial, with transformers as the oracle."""

import json
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file, save_file

from everstep.ntp.layout.model_metadata import EMBEDDING, ModelRefused
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.measure import EXACT, measure, whole_slot
from everstep.trainer.config.file import load
from everstep.trainer.data.builder.data_set import build_set
from everstep.trainer.data.builder.part import Rules
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.own_loop.weights.initial import check_tokenizer, open_initial
from everstep.trainer.weights import commands
from everstep.trainer.weights.sample import whole_model
from tests import chat
from tests.support.forked import run_everstep

transformers = pytest.importorskip("transformers")

JOB = """
model: {hf: base, check: false}
checkpoint: {initial: "hf:base"}
parallel: {tensor: 1, replicas: 1}
data: {kind: megatron, path: chat, valid: chat}
train: {steps: 1, global_batch_size: 1, micro_batch_size: 1, seq_length: 64, dtype: float64,
  valid_every: 1, valid_samples: 1, learning_rate: 1.0e-12}
"""
ADDED = (chat.START, chat.END, "<a>", "<b>", "<c>", "<d>")
RECORDS = [chat.conversation("<a> or <b>?", "<d>, or else <c>.")]
TOKENS = torch.arange(238, 262).view(2, 12)
MTP = "model.megatron.mtp_num_layers=1"


@pytest.fixture(autouse=True)
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.yaml").write_text(JOB)


def saved(tmp_path, shard="1GB", **changes):
    """A Llama of 258 token ids in the folder base, with its tokenizer."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 12, "intermediate_size": 16, "num_attention_heads": 3}
    sizes |= {"vocab_size": 258, "num_hidden_layers": 1, "initializer_range": 0.5}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes | changes))
    model.save_pretrained("base", max_shard_size=shard)
    chat.write_tokenizer(tmp_path / "base")
    return model.double()


def resized(model, ids):
    """transformers starts new rows at the mean too, but adds some noise."""
    trained = model.config.vocab_size
    model.resize_token_embeddings(ids, mean_resizing=False)
    for each in (model.get_input_embeddings(), model.get_output_embeddings()):
        each.weight.data[trained:] = each.weight.data[:trained].mean(0)
    return model


def opened(tmp_path, *settings):
    config = load(tmp_path / "job.yaml", settings)
    model = definition_of(request_of(config))
    specs = measure(model).tensors
    return model, specs, open_initial(config, specs)


def logits_and_notes(tmp_path, *settings, tokens=TOKENS):
    model, specs, source = opened(tmp_path, *settings)
    logits = whole_model(model, specs, source, torch.float64)(tokens, None, None)
    return logits, "\n".join(source.notes())


def rows_of(tmp_path, *settings):
    _, specs, source = opened(tmp_path, *settings)
    rows = source.read(next(each for each in specs if each.name == EMBEDDING), torch.float64)
    return rows if rows is None else rows.flatten(0, -2), "\n".join(source.notes())


def build(tmp_path, special, out="chat"):
    name = chat.write_tokenizer(tmp_path / f"{out}-tokenizer", special=special)
    lines = chat.write_lines(tmp_path / "chat.jsonl", RECORDS)
    build_set([lines], tmp_path / out, Rules(name, "text", False, False), 1)


@pytest.mark.chaos
@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("allowed", ["[]", '["*embed_tokens*", "lm_head*"]'])
def test_added_tokens_keep_the_trained_rows(tmp_path, tied, allowed):
    theirs = resized(saved(tmp_path, tie_word_embeddings=tied), 262)
    settings = "model.vocab_size=262", f"checkpoint.initial_may_differ={allowed}"
    logits, notes = logits_and_notes(tmp_path, *settings)
    assert (logits - theirs(TOKENS).logits).abs().max() < 1e-5
    assert "the 258 trained rows" in notes and "4 new ones" in notes and "the seed" not in notes


@pytest.mark.chaos
def test_a_megatron_script_gets_zeros_for_more_padding_as_in_megatron(tmp_path):
    theirs = saved(tmp_path).get_input_embeddings().weight
    config = load(tmp_path / "job.yaml", ["model.vocab_size=384", "train.schedule_by_samples=true"])
    specs = measure(definition_of(request_of(config))).tensors
    script = config.script.model_copy(update={"path": "pretrain_gpt.py"})
    source = open_initial(config.model_copy(update={"script": script}), specs)
    rows = source.read(next(each for each in specs if each.name == EMBEDDING), torch.float64)
    assert torch.equal(rows.flatten(0, -2), torch.cat([theirs, torch.zeros(126, 12)]))


@pytest.mark.chaos
def test_what_is_drawn_from_the_seed_is_named(tmp_path):
    saved(tmp_path, num_hidden_layers=2)
    allowed = 'checkpoint.initial_may_differ=[tokenizer, "*embed_tokens*", "*.mlp.*"]'
    rows, notes = rows_of(tmp_path, "model.vocab_size=300", "model.ffn_hidden_size=8", allowed)
    assert rows is None
    assert "initializes 5 tensors from the seed" in notes
    stored = "the stored model.embed_tokens.weight has shape (258, 12), but (300, 12)"
    assert f"{EMBEDDING} ({stored}" in notes
    assert "decoder.layers.N.mlp.linear_fc2.weight" in notes and "for N in 0, 1" in notes


@pytest.mark.chaos
def test_a_smaller_vocabulary_is_refused_unless_allowed(tmp_path):
    theirs = saved(tmp_path).get_input_embeddings().weight
    with pytest.raises(ModelRefused, match=r"has 258 token ids, .* only 256. Set it to 258"):
        rows_of(tmp_path, "model.vocab_size=256")
    allowed = "checkpoint.initial_may_differ=[vocab_size]"
    rows, notes = rows_of(tmp_path, "model.vocab_size=256", allowed)
    assert torch.equal(rows, theirs[:256])
    assert "the first 256 rows" in notes


@pytest.mark.chaos
def test_later_layers_and_their_files_are_not_needed(tmp_path):
    theirs = saved(tmp_path, "1KB", num_hidden_layers=4)
    files = json.loads((tmp_path / "base/model.safetensors.index.json").read_text())["weight_map"]
    (tmp_path / "base" / files["model.layers.3.mlp.up_proj.weight"]).unlink()
    del theirs.model.layers[2:]
    logits, notes = logits_and_notes(tmp_path, "model.num_layers=2", tokens=TOKENS - 4)
    assert (logits - theirs(TOKENS - 4).logits).abs().max() < 1e-5
    assert "the first 2 of 4 layers. The remaining 2 are not read" in notes
    with pytest.raises(ModelRefused, match=r"lacks model-"):
        opened(tmp_path)


@pytest.mark.chaos
def test_multi_token_prediction_is_not_read_and_refuses_nothing(tmp_path):
    saved(tmp_path)
    config = load(tmp_path / "job.yaml").model.hf_config
    file, further = "base/model.safetensors", ("model.layers.1.enorm.weight", "mtp.fc.weight")
    quantized = {name: torch.zeros(2, dtype=torch.int8) for name in further}
    save_file(load_file(file) | quantized, file)
    changed = json.loads(config) | {"num_nextn_predict_layers": 1}
    (tmp_path / "base/config.json").write_text(json.dumps(changed))
    _, notes = rows_of(tmp_path, f"model.hf_config={json.dumps(config)}", MTP)
    assert "does not read 2 tensors (multi-token prediction)" in notes
    assert "multi-token prediction (mtp.*) are initialized from the seed" in notes


@pytest.mark.chaos
def test_a_tokenizer_may_add_tokens_to_that_of_the_weights(tmp_path):
    saved(tmp_path)
    config = load(tmp_path / "job.yaml")
    build(tmp_path, ADDED)
    check_tokenizer(config)
    build(tmp_path, ADDED[::-1], "other")
    with pytest.raises(ModelRefused, match="other was built with a different one"):
        check_tokenizer(load(tmp_path / "job.yaml", ["data.path=other"]))
    chat.write_tokenizer(tmp_path / "base", special=(*ADDED, "<e>"))
    check_tokenizer(config)


@pytest.mark.chaos
@pytest.mark.parametrize("file", ["", "/config.json", "/model.safetensors", "/tokenizer.json"])
def test_any_file_of_a_model_names_it(tmp_path, file):
    theirs = saved(tmp_path).get_input_embeddings().weight
    for prefix in ("", "hf:"):
        named = (f"{each}={prefix}base{file}" for each in ("model.hf", "checkpoint.initial"))
        assert torch.equal(rows_of(tmp_path, *named)[0], theirs)


@pytest.mark.chaos
@pytest.mark.parametrize("fused", [False, True])
@torch.compiler.set_stance("force_eager")
def test_padding_changes_no_loss_and_no_gradient_with_multi_token_prediction(tmp_path, fused):
    saved(tmp_path)
    fusion = f"model.megatron.cross_entropy_loss_fusion={fused}"
    numerics, found = replace(EXACT, dtype=torch.float32, token_ids=262), []
    for rows in (262, 384):
        settings = "model.vocab_size=262", f"model.padded_vocab_size={rows}", MTP, fusion
        model = opened(tmp_path, *settings)[0]
        built = build_chunk(model, numerics, whole_slot(model))
        assert (built.padding_rows is None) == (rows == 262)
        for each in tensors_of(built).values():
            torch.manual_seed(0)
            each.data = torch.randn(384, *each.shape[1:])[: len(each)] / 3
        (losses := built(TOKENS, None, None, labels=TOKENS.roll(1))).sum().backward()
        found.append([losses, *(each.grad[:262] for each in built.parameters())])
    assert not built.output_layer.weight.grad[262:].any()
    torch.testing.assert_close(*found, rtol=1e-2 if fused else 1e-4, atol=1e-4)


def test_the_first_loss_is_that_of_transformers_and_the_run_can_grow_again(tmp_path):
    """Of three slots one has token ids and padding, and two have only padding."""
    theirs = resized(saved(tmp_path, num_hidden_layers=3), 262)
    del theirs.model.layers[2:]
    build(tmp_path, ADDED)
    settings = ["model.vocab_size=262", "model.num_layers=2", "parallel.tensor=3"]
    settings += ["cluster.devices_per_node=3", "model.make_vocab_size_divisible_by=300"]
    arguments = ["run", "job.yaml", "--run-dir", "run", *(f"--set={each}" for each in settings)]
    code, _ = run_everstep(arguments, tmp_path / "log")
    said = (tmp_path / "log").read_text()
    assert code == 0, said
    assert "from 258 to 262 token ids" in said and "the first 2 of 3 layers" in said
    (step,) = chat.lines_of(tmp_path / "run/steps.jsonl")
    tokenizer = transformers.AutoTokenizer.from_pretrained("chat-tokenizer")
    loss = chat.loss_of_answers(theirs, tokenizer, RECORDS)
    assert (step["loss"], step["valid_loss"]) == pytest.approx((loss, loss), abs=1e-5)

    trained = theirs.get_input_embeddings().weight.detach().clone()
    rows, notes = rows_of(
        tmp_path, "checkpoint.initial=run", "model.vocab_size=270", "model.num_layers=1"
    )
    assert (rows - resized(theirs, 270).get_input_embeddings().weight).abs().max() < 1e-9
    assert "the 262 trained rows" in notes and "the first 1 of 2 layers" in notes
    commands.export(tmp_path / "run", tmp_path / "dist", "torch_dist", None, None)
    larger = "checkpoint.initial=megatron:dist", "model.vocab_size=1000", "model.num_layers=1"
    rows, notes = rows_of(tmp_path, *larger)
    assert (rows[:262] - trained).abs().max() < 1e-9 and rows[999].any()
    assert "to 1,000 token ids" in notes and "the first 1 of 2 layers" in notes
