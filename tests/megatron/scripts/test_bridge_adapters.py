"""LoRA and DoRA through Bridge's `finetune`: small snapshots, the same bits, and peft's format."""

import json
from functools import partial
from pathlib import Path

import pytest

from tests.gpu.stock_megatron.oracle import run_stock
from tests.megatron.support import PROGRAMS
from tests.megatron.support.bridge_jobs import (
    EXACT,
    STOCK,
    check_on_fewer_replicas,
    everstep,
    run_recipe,
    write_base,
)
from tests.megatron.support.disturbances import lose_memory_with_workers
from tests.megatron.support.jobs import check_same_bits, kill

pytestmark = pytest.mark.chaos

FLOAT32 = "mixed_precision=None"


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return write_base(tmp_path_factory.mktemp("llama"))


def note_regions():
    """A patch: each rank writes what its share of a snapshot has to share-RANK.json."""
    import torch

    from everstep.trainer.features.snapshots import snapshots

    lay_out = snapshots.lay_out

    def noting(regions):
        noted = [(each.parameter, each.values.nbytes) for each in regions]
        Path(f"share-{torch.distributed.get_rank()}.json").write_text(json.dumps(noted))
        return lay_out(regions)

    snapshots.lay_out = noting


def regions_of(job):
    return [each for file in job.folder.glob("share-*") for each in json.loads(file.read_text())]


def errors_of_export(job, base):
    """How far peft's logits are from the trained model's, with the export and without."""
    code, said = everstep(job.folder, "checkpoint export", job.folder / "run", "out --to peft")
    assert code == 0, said
    options = STOCK | {"script": PROGRAMS / "peft_logits.py"}
    run_stock(job.folder / "peft", base, job.folder / "out", job.folder / "logits.pt", **options)
    return json.loads((job.folder / "peft/errors.json").read_text())


def test_lora_survives_with_snapshots_of_its_adapters_and_is_exported(stock, tmp_path, base):
    given = f"peft=LoRA base={base}"
    faults = [kill(3, "backward", 1)]
    job = run_recipe(tmp_path, given, gpus=3, spares=1, faults=faults, patches=[note_regions])
    reference = stock(given, ranks=2, **STOCK)
    check_same_bits(job, reference)
    assert job.entries("plan")[-1]["state_source"] == "peers"
    adapters = sum(t.numel() for name, t in reference.ranks[0].weights.items() if "adapter" in name)
    # A master weight and two moments, in float32.
    assert sum(size for _, size in regions_of(job)) == 12 * adapters
    errors = errors_of_export(job, base)
    # The trained model computes in bfloat16.
    assert errors["with"] < 0.05 < 0.5 < errors["without"]


@pytest.mark.parametrize("kind", ["LoRA", "DoRA", "CanonicalLoRA"])
def test_each_kind_recovers_from_a_checkpoint_and_a_snapshot(stock, tmp_path, base, kind):
    given = f"peft={kind} base={base} {FLOAT32} train.train_iters=8"
    job = run_recipe(
        tmp_path,
        given,
        gpus=1,
        nodes=2,
        faults=[kill(4, "backward", 1, heal_at_step=0), kill(7, "backward", heal_at_step=0)],
        patches=[partial(lose_memory_with_workers, 0, 1)],
    )
    check_same_bits(job, stock(given, ranks=2, **STOCK))
    assert [plan["state_source"] for plan in job.entries("plan")][-2:] == ["checkpoint", "peers"]
    errors = errors_of_export(job, base)
    assert errors["with"] < 1e-4 < 0.5 < errors["without"]
    code, said = everstep(job.folder, "checkpoint export saved whole --to hf")
    assert code == 2 and "--to peft" in said


def test_lora_continues_on_fewer_replicas(stock, tmp_path, base):
    given = f"peft=LoRA base={base} {EXACT} peft.dropout=0.0 train.global_batch_size=9"
    job = run_recipe(tmp_path, given, gpus=3, faults=[kill(2, "backward", 1)])
    check_on_fewer_replicas(job, stock(given, ranks=3, **STOCK))


def test_a_frozen_parameter_that_no_checkpoint_has_is_in_the_snapshot(stock, tmp_path, base):
    """The base model is in Megatron's format here."""
    tuned = stock(f"peft=none base={base} train.train_iters=3 validation.eval_iters=0", **STOCK)
    given = f"""peft=DoRA base={base} extra=1 model.tensor_model_parallel_size=2
    checkpoint.pretrained_checkpoint='{tuned.folder}/saved'
    checkpoint.dist_ckpt_strictness='log_unexpected'"""
    faults = [kill(3, "backward", slot=1, heal_at_step=0)]
    job = run_recipe(tmp_path, given, faults=faults, patches=[note_regions])
    check_same_bits(job, stock(given, ranks=2, **STOCK))
    others = {name.rpartition(".")[2] for name, _ in regions_of(job) if "adapter" not in name}
    assert others == {"extra"}
    code, said = everstep(job.folder, "checkpoint export saved out --to peft")
    assert code == 2 and "DoRA on linear_proj, linear_fc2 at TP2" in " ".join(said.split())


def change_base_once_loaded(folder):
    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.training_begins

    def beginning(steps):
        write_base(folder, seed=1)
        begin(steps)

    StepCoordinator.training_begins = beginning


def test_adapters_do_not_continue_on_another_base_model(tmp_path):
    job = run_recipe(
        tmp_path,
        f"peft=LoRA base={write_base(tmp_path / 'llama')} checkpoint.save_interval=100",
        gpus=1,
        faults=[kill(3, "backward", heal_at_step=0)],
        patches=[partial(change_base_once_loaded, tmp_path / "llama")],
    )
    assert job.run.summary["outcome"] != "completed"
    assert "has different weights from those on which the adapters were trained" in job.run.output
