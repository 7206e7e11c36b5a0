"""Export, sample and checkpoint.initial on a small run, and what bad input gets."""

import json
import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import fsspec
import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from typer.testing import CliRunner

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.cli.main import app
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.weights.initial import check_tokenizer, open_initial
from everstep.trainer.weights import commands, hf_export
from everstep.trainer.weights.find_checkpoint import (
    FoundCheckpoint,
    find_checkpoint,
    newest_checkpoint,
)

JOB = """
model: {num_layers: 2, hidden_size: 16, num_attention_heads: 4, num_query_groups: 2}
cluster: {nodes: 1, devices_per_node: 2}
parallel: {tensor: 2, replicas: 1}
data: {kind: mock}
checkpoint: {every_steps: 1, keep: 5}
train: {steps: 1, global_batch_size: 2, micro_batch_size: 1, seq_length: 8, dtype: float64}
"""


def train(run, *settings):
    (job := run.with_suffix(".yaml")).write_text(JOB)
    command = [sys.executable, "-m", "everstep", "run", job, "--run-dir", run]
    subprocess.run([*command, *(f"--set={each}" for each in settings)], check=True)
    return run


def weights(run, initial, *settings):
    config = load(run / "config.yaml", [f"checkpoint.initial={initial}", *settings])
    specs = model_metadata(config).tensors
    source = open_initial(config, specs)
    return torch.cat([source.read(spec, torch.float64).flatten() for spec in specs])


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return train(tmp_path_factory.mktemp("weights") / "run", "train.steps=2")


@pytest.fixture
def out(run, tmp_path):
    commands.export(run, tmp_path / "out", "hf", None, None)
    return tmp_path / "out"


def test_an_export_has_the_weights_of_the_run(run, out):
    assert torch.equal(weights(run, f"hf:{out}"), weights(run, run))


def files_of(where, out, to="hf", **options):
    commands.export(where, out, to, None, None, **options)
    return {each.name: each.read_bytes() for each in out.rglob("*") if each.is_file()}


def test_a_kept_checkpoint_is_named_by_its_step_or_its_folder_wherever_that_is(run, tmp_path):
    (older,) = run.glob("checkpoints/step-000000000-*")
    wanted = files_of(run, tmp_path / "wanted", step=0)
    assert torch.equal(weights(run, f"hf:{tmp_path / 'wanted'}"), weights(run, older))
    assert not torch.equal(weights(run, older), weights(run, run))
    alone = shutil.copytree(older, tmp_path / "copies" / older.name)
    (tmp_path / "config.yaml").write_text("of: another program")
    remote = f"memory://{tmp_path.name}"
    fsspec.filesystem("memory").put(str(run / "checkpoints"), remote, recursive=True)
    named = [(older, None), (f"{older}/", 0), (older.parent, 0), (alone, None), (remote, 0)]
    for number, (where, step) in enumerate([*named, (f"{remote}/{older.name}", None)]):
        assert files_of(where, tmp_path / f"{number}", step=step) == wanted, where


def test_a_step_that_is_not_kept_is_refused_with_those_that_are(run, tmp_path):
    for words in (["checkpoint", "export", run, tmp_path / "out", "--to=hf"], ["sample", run, "a"]):
        refused = CliRunner().invoke(app, [*map(str, words), "--step", "7"], env={"COLUMNS": "400"})
        assert refused.exit_code == 2 and "one of these: 0, 1" in refused.output
    with pytest.raises(ModelRefused, match="is a checkpoint of step 1, not 0"):
        find_checkpoint(newest_checkpoint(str(run)), 0)


def test_the_folder_of_save_has_its_run_in_it_even_after_a_move(run, tmp_path):
    save = shutil.copytree(run / "checkpoints", tmp_path / "save")
    config = load(run / "config.yaml", [f"checkpoint.location={tmp_path / 'before'}"])
    (save / "run").mkdir()
    (save / "run/config.yaml").write_text(config.model_dump_json())
    newest = str(save / Path(newest_checkpoint(str(run))).name)
    for where in (save, save / "run", newest):
        assert find_checkpoint(where) == FoundCheckpoint(newest, run=save / "run")
    assert ".metadata" in files_of(save, tmp_path / "out", "torch_dist")


@pytest.mark.parametrize("to", ["hf", "torch_dist"])
def test_files_and_folders_follow_the_umask(run, tmp_path, to):
    before = os.umask(0o027)
    try:
        files_of(run, out := tmp_path / "out", to)
    finally:
        os.umask(before)
    modes = {(each.is_dir(), each.stat().st_mode & 0o777) for each in (out, *out.rglob("*"))}
    assert modes == {(True, 0o750), (False, 0o640)}


def test_settings_that_no_shape_shows_are_held_against_the_source(run, out):
    with pytest.raises(
        ModelRefused, match=r"rotary_base is 10000\S* in the checkpoint, but 500\S* in the model"
    ):
        weights(run, f"hf:{out}", "model.rotary_base=500")
    weights(
        run, f"hf:{out}", "model.rotary_base=500", "checkpoint.initial_may_differ=[rotary_base]"
    )


def test_torn_and_missing_shards_are_named(run, out):
    (shard,) = out.glob("*.safetensors")
    shard.write_bytes(shard.read_bytes()[:-1])
    with pytest.raises(ModelRefused, match=f"{shard.name} is truncated"):
        weights(run, f"hf:{out}")
    shard.unlink()
    with pytest.raises(ModelRefused, match=f"lacks {shard.name}"):
        weights(run, f"hf:{out}")


def test_what_is_left_over_is_refused_unless_allowed(run):
    config = load(run / "config.yaml", [f"checkpoint.initial={run}"])
    *specs, last = model_metadata(config).tensors
    with pytest.raises(ModelRefused, match=f"{last.name} is not in the model"):
        open_initial(config, specs)
    allowed = [f"checkpoint.initial={run}", f"checkpoint.initial_may_differ=[{last.name}]"]
    assert last.name in open_initial(load(run / "config.yaml", allowed), specs).shapes


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"model_type": "Lama"}, "Did you mean llama"),
        ({"router_jitter_noise": 0.1}, "router_jitter_noise"),
        ({"rope_scaling": {"type": "dynamic"}}, "has type 'dynamic'"),
    ],
)
def test_what_is_not_computed_is_refused(run, out, change, said):
    file = out / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | change))
    with pytest.raises(ConfigError, match=said):
        load(run / "config.yaml", [f"model.hf={out}"])


def test_own_settings_win_and_a_stored_configuration_needs_no_folder(run, out, tmp_path):
    config = load(run / "config.yaml", [f"model={{hf: {out}, num_layers: 1}}"])
    assert (config.model.num_layers, config.model.hidden_size) == (1, 16)
    shutil.rmtree(out)
    (stored := tmp_path / "config.yaml").write_text(config.model_dump_json())
    assert load(stored).model == config.model


def test_an_export_that_fails_leaves_nothing(run, tmp_path, monkeypatch):
    monkeypatch.setattr(hf_export, "save_file", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        commands.export(run, tmp_path / "out", "hf", None, None)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=5))
    with pytest.raises(ModelRefused, match="has only 5 free"):
        commands.export(run, tmp_path / "out", "hf", None, None)
    assert not list(tmp_path.iterdir())


def test_a_checkpoint_of_megatron_runs_no_code(run, tmp_path):
    class Deed:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "done"),)

    for end, said in ((None, "does not describe a checkpoint"), (-5, "is truncated")):
        (tmp_path / ".metadata").write_bytes(pickle.dumps(Deed())[:end])
        with pytest.raises(ModelRefused, match=said):
            weights(run, f"megatron:{tmp_path}")
    assert not (tmp_path / "done").exists()


def test_data_of_another_tokenizer_are_refused_unless_allowed(run, out):
    from tokenizers import Tokenizer, models

    Tokenizer(models.WordLevel({str(n): n for n in range(300)}, "0")).save(f"{out}/tokenizer.json")
    settings = [f"checkpoint.initial=hf:{out}", "data.kind=builtin_text"]
    with pytest.raises(ModelRefused, match="has 300 ids, but the data is read as bytes"):
        check_tokenizer(load(run / "config.yaml", settings))
    settings.append("checkpoint.initial_may_differ=[tokenizer]")
    check_tokenizer(load(run / "config.yaml", settings))


def test_a_sample_follows_from_its_seed(run, capsys):
    texts = []
    for seed in (1, 1, 2):
        commands.sample(run, ["def "], 12, 1.0, seed, None)
        texts.append(capsys.readouterr().out)
    assert texts[0].startswith("def ")
    assert texts[0] == texts[1] != texts[2]


@pytest.mark.chaos
def test_padding_that_took_part_in_the_softmax_is_exported_also_without_the_run(tmp_path):
    settings = ["train.revision=1", "model.make_vocab_size_divisible_by=96"]
    settings += ["model.num_moe_experts=4", "model.megatron={moe_aux_loss_coeff: 0.01}"]
    run = train(tmp_path / "run", *settings)
    # As earlier versions wrote it.
    stored = (file := run / "config.yaml").read_text()
    assert "  revision: 1\n" in stored
    file.write_text(stored.replace("  revision: 1\n", ""))
    flags = files_of(run, tmp_path / "dist", "torch_dist")["megatron_flags.txt"]
    assert b"--padded-vocab-size 384\n" in flags
    wanted = files_of(run, tmp_path / "out")
    model_metadata = json.loads(wanted["config.json"])
    assert (model_metadata["model_type"], model_metadata["vocab_size"]) == ("mixtral", 384)
    (shard,) = (tmp_path / "out").glob("*.safetensors")
    assert load_file(shard)["lm_head.weight"][-1].any()
    alone = shutil.move(run / "checkpoints", tmp_path / "alone")
    assert files_of(alone, tmp_path / "again") == wanted


@pytest.mark.chaos
def test_through_megatron_into_a_run_that_outlives_its_source(run, tmp_path):
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    commands.export(run, ours, "torch_dist", None, None, optimizer=True)
    script = Path(__file__).with_name("stock_megatron.py")
    subprocess.run(
        [sys.executable, script, run / "config.yaml", ours / "release", theirs], check=True
    )
    assert torch.equal(weights(run, f"megatron:{theirs}"), weights(run, run))
    dcp_to_torch_save(theirs, tmp_path / "theirs.pt")
    dcp_to_torch_save(newest_checkpoint(str(run)), tmp_path / "ours.pt")
    wanted, found = (
        torch.load(tmp_path / f"{each}.pt", weights_only=False) for each in ("ours", "theirs")
    )
    for kind, word in (("first_moment", "exp_avg"), ("second_moment", "exp_avg_sq")):
        moment = found[f"optimizer.state.{word}.decoder.layers.mlp.linear_fc1.weight"][1]
        assert moment.any()
        assert torch.equal(
            moment, wanted[kind]["decoder.layers.1.mlp.linear_fc1.weight"].view_as(moment)
        )
    settings = [f"checkpoint.initial=megatron:{theirs}", "train.seed=7", "train.learning_rate=1e-9"]
    settings += ["parallel.tensor=1", "parallel.pipeline=2"]
    new = train(tmp_path / "new", *settings)
    shutil.rmtree(theirs)
    train(new, *settings, "train.steps=2")
    assert (weights(new, new) - weights(run, run)).abs().max() < 1e-8
