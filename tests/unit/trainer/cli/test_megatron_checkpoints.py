"""``everstep checkpoint`` on Megatron's other formats, unfinished saves and snapshots, and the
models that are not exported. tests/megatron has checkpoints that Megatron itself wrote."""

from __future__ import annotations

import hashlib
import json
from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from typer.testing import CliRunner, Result

from everstep.elastic.checkpoint.last_load import LastLoad, write_last_load
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots import files
from everstep.elastic.snapshots.checksums import checksums_of
from everstep.trainer.cli.main import app
from everstep.trainer.tools.weights.families.table import FAMILIES
from everstep.trainer.tools.weights.find_checkpoint import find_checkpoint
from everstep.trainer.tools.weights.hf_fields import fields_of
from everstep.trainer.tools.weights.hf_tensors import weights_of
from everstep.trainer.tools.weights.megatron_model import hf_config_of, saved_settings

LLAMA = {
    "num_layers": 2, "hidden_size": 8, "num_attention_heads": 2, "ffn_hidden_size": 16,
    "normalization": "RMSNorm", "swiglu": True, "position_embedding_type": "rope",
    "layernorm_epsilon": 1e-5, "rotary_base": 10_000, "max_position_embeddings": 16,
    "num_query_groups": 1, "params_dtype": torch.bfloat16, "moe_router_topk": 2,
    "add_bias_linear": False,
}  # fmt: skip

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def invoke(command: str, *args: object) -> Result:
    return CliRunner().invoke(app, ["checkpoint", command, *map(str, args)])


def save_torch_dist(folder: Path, **arguments: Any) -> Path:
    """As older versions of Megatron save it, with common.pt."""
    dcp.save({"weight": torch.full((64,), 1.5)}, checkpoint_id=folder, no_dist=True)
    common = {"args": Namespace(**LLAMA | arguments), "scale": torch.ones(1)}
    torch.save(common, folder / "common.pt")
    (folder / "metadata.json").write_text('{"sharded_backend": "torch_dist"}')
    return folder


def flip(path: Path, near: bytes) -> None:
    content = bytearray(path.read_bytes())
    content[content.index(near)] ^= 1
    path.write_bytes(content)


@pytest.fixture
def save(tmp_path: Path) -> Path:
    (legacy := tmp_path / "iter_0000010/mp_rank_00").mkdir(parents=True)
    torch.save({"model": torch.full((64,), 1.5)}, legacy / "model_optim_rng.pt")
    save_torch_dist(tmp_path / "iter_0000020")
    (tmp_path / "iter_0000030").mkdir()
    (tmp_path / "iter_0000030/__0_0.distcp").write_bytes(b"PK")
    (tmp_path / "latest_checkpointed_iteration.txt").write_text("20")
    for step, world_size in ((33, 1), (35, 2)):
        folder, buffer = SnapshotId(2, step).folder_in(str(tmp_path)), memoryview(b"weights")
        path = Path(folder, files.shard_name(0, world_size, "token"))
        files.write_shard(path, checksums_of(buffer, b"index"), b"index", buffer)
    return tmp_path


def test_ls_has_every_kind_newest_first(save: Path) -> None:
    _, *rows = (line.split() for line in invoke("ls", save).output.splitlines())
    assert [(*row[:2], " ".join(row[6:])) for row in rows] == [
        ("everstep/snapshot-000000035-g2", "36", "snapshot incomplete"),
        ("everstep/snapshot-000000033-g2", "34", "snapshot complete"),
        ("iter_0000030", "30", "incomplete"),
        ("iter_0000020", "20", "torch_dist complete, latest"),
        ("iter_0000010", "10", "torch complete"),
    ]


def test_verify_finds_one_flipped_bit_in_each_format(save: Path) -> None:
    sound = invoke("verify", save)
    assert sound.exit_code == 0
    assert (sound.output.count(": sound"), sound.output.count(": incomplete")) == (3, 2)
    (share,) = save.glob("everstep/*33-g2/*")
    flip(share, b"weights")
    for name in ("iter_0000010/mp_rank_00/model_optim_rng.pt", "iter_0000020/__0_0.distcp"):
        flip(save / name, torch.full((4,), 1.5).numpy().tobytes())
    damaged = invoke("verify", save)
    assert (damaged.exit_code, damaged.output.count(": damaged")) == (1, 3)
    assert "model_optim_rng.pt: does not match its CRC-32" in damaged.output
    assert "__0_0.distcp: weight, from byte 0: does not match its CRC-32" in damaged.output
    assert f"{share}: the block at byte 0 does not match" in damaged.output


def test_megatrons_manifest_covers_the_files_without_checksums(save: Path) -> None:
    folder = save / "iter_0000020"
    digests = {e.name: hashlib.sha256(e.read_bytes()).hexdigest() for e in folder.iterdir()}
    (folder / "integrity.json").write_text(json.dumps({"algorithm": "sha256", "files": digests}))
    assert "sound (checked: every byte of the files in" in invoke("verify", folder).output
    flip(folder / "metadata.json", b"dist")
    assert "metadata.json: its SHA-256 does not match" in invoke("verify", folder).output


def test_the_latest_checkpoint_must_be_there_whole(save: Path) -> None:
    for iteration, says in (
        (30, ".metadata: missing"),
        (40, "iter_0000040: missing, although latest_"),
    ):
        (save / "latest_checkpointed_iteration.txt").write_text(str(iteration))
        verified = invoke("verify", save)
        assert verified.exit_code == 1 and says in verified.output


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (
            {"swiglu": False, "normalization": "LayerNorm"},
            "The closest is llama, but the model has gated_linear_unit False instead of True",
        ),
        ({"rotary_interleaved": True}, "the model has rotary_interleaved True"),
        ({"rotary_percent": 0.5}, "the model has rotary_percent 0.5"),
        (
            {"num_experts": 4, "moe_router_pre_softmax": True},
            "the model has moe_router_pre_softmax",
        ),
        (
            {"qk_layernorm": True, "add_qkv_bias": True},
            "qwen2, but the model has qk_layernorm True",
        ),
        ({"spec": ["mine", "layers"]}, "it has spec ['mine', 'layers']"),
        ({"num_layers": None}, "neither Megatron's arguments nor"),
    ],
)
def test_another_model_is_refused(tmp_path: Path, arguments: dict[str, Any], says: str) -> None:
    folder = save_torch_dist(tmp_path / "iter_0000001", **arguments)
    refused = invoke("export", folder, tmp_path / "out", "--to", "hf")
    assert refused.exit_code == 2 and says in refused.output
    assert not (tmp_path / "out").exists()


def test_a_forks_flags_and_classes_are_named_until_the_user_ignores_each(tmp_path: Path) -> None:
    forks = {"parallel_attention": True, "residual_scale": 0.0}
    harmless = {"use_alibi": False, "router_noise": None, "wandb_group": "a", "plots_dir": "/p"}
    folder = save_torch_dist(tmp_path / "iter_0000001", **forks, **harmless, rank=3)
    config = hf_config_of(saved_settings(folder), 64)
    weights = weights_of(FAMILIES[config["model_type"]], fields_of(config), {})
    (folder / ".metadata").unlink()
    dcp.save({it.name: torch.ones(it.shape) for it in weights}, checkpoint_id=folder, no_dist=True)
    words = "export", folder, tmp_path / "out", "--to", "hf"

    def said(*more: str) -> str:
        refused = invoke(*words, *more)
        assert refused.exit_code == 2 and not (tmp_path / "out").exists()
        return " ".join(refused.output.split())

    assert "with --parallel-attention True, --residual-scale 0.0, which" in said()
    assert "with --residual-scale 0.0, which" in said("--ignore-flags", "parallel_attention")
    flags = "parallel-attention,residual-scale"
    write_last_load(str(tmp_path), LastLoad({}, 1, 0, None, own_classes=["Gate", "Probe"]))
    assert "not Megatron's (Gate, Probe)" in said("--ignore-flags", flags)
    assert f"add --ignore-flags {flags},Gate,Probe." in said("--ignore-flags", f"{flags},Gate")
    exported = invoke(*words, "--ignore-flags", f"{flags},Gate,Probe")
    assert exported.exit_code == 0, exported.output


def test_another_format_is_refused(save: Path) -> None:
    for name, to, says in (
        ("iter_0000010", "hf", "has the format torch, but everstep reads only torch_dist"),
        ("iter_0000030", "hf", "is incomplete"),
        (".", "torch_dist", "is already in Megatron's format"),
    ):
        refused = invoke("export", save / name, save / "out", "--to", to)
        assert refused.exit_code == 2 and says in refused.output


def test_an_iteration_is_named_by_its_number(save: Path) -> None:
    save_torch_dist(save / "iter_0000015")
    assert find_checkpoint(save) == save / "iter_0000020"
    assert find_checkpoint(save, 15) == save / "iter_0000015"
    refused = invoke("export", save, save / "out", "--to", "hf", "--step", 34)
    assert refused.exit_code == 2 and "one of these: 10, 15, 20" in " ".join(refused.output.split())


def test_arguments_are_read_as_megatron_does(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = save_torch_dist(tmp_path / "release", use_rope_scaling=True, rope_scaling_factor=32.0)
    config = hf_config_of(saved_settings(folder), 64)
    # --num-query-groups counts only with --group-query-attention.
    assert (config["num_key_value_heads"], config["tie_word_embeddings"]) == (2, True)
    assert config["rope_scaling"]["factor"] == 8.0
    assert "ignores --rope-scaling-factor 32" in capsys.readouterr().err
