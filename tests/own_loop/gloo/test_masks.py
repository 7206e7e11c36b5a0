"""Document masks and dropout in the real step loop, against one process in float64.

A worker is lost in the middle of step 2 and is back in step 4. With document masks the reference
never packs: it finds the documents by their first token, and computes each by itself.
"""

import json
from functools import cache

import numpy as np
import pytest
import test_expert_parallel
import torch
from data_sets import write_set
from families import EXPERTS, FAMILIES, LATENT, OTHERS, SIZES, model
from harness import Mismatch, RankFailed
from story import Turn, members_of, story, story_of, story_rank
from test_training_equivalence import check_like

from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.model import attention, layers
from everstep.ntp.uneven.model.pipeline import ForwardBackward, MicroBatch
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.model.metadata import sharded

pytestmark = pytest.mark.chaos

FIRST_TOKEN, TOLERANCE, WATCHED = 1, 1e-12, (0, 2, 4)
DENSE = model(SIZES, mtp_num_layers=2, window_size=[4, 0], window_attn_skip_freq=2)
LATENT_EXPERTS = model(
    EXPERTS | {"num_query_groups": 10},
    **LATENT,
    moe_z_loss_coeff=0.1,
    moe_router_score_function="sigmoid",
    moe_router_enable_expert_bias=True,
)
DROPOUT = {"hidden_dropout": 0.2, "attention_dropout": 0.3}
FULL, SELECTIVE = ({"recompute_granularity": each} for each in ("full", "selective"))
CP2 = {"replicas": 2, "context": 2}
CUT_GROUPS = {"tensor": 3, "sequence_parallel": True} | CP2
OLMO_IN_CUT_GROUPS = OTHERS["olmo_3"] | {"num_attention_heads": 8, "num_query_groups": 2}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Documents of one token, and some that are longer than a sequence."""
    random = np.random.default_rng(0)
    lengths = [1, 2, 3, 4, 5, 7, 9, 30] * 12
    documents = [[FIRST_TOKEN, *random.choice(range(2, 256, 23), each - 1)] for each in lengths]
    return write_set(tmp_path_factory.mktemp("data") / "set", documents)


@pytest.fixture(autouse=True)
def _exactly(monkeypatch):
    monkeypatch.setattr(test_expert_parallel, "TOLERANCE", TOLERANCE)


def job(data, sizes, micro_batch_size=2, **parallel):
    # With a small epsilon Adam would make a step of a rounding error.
    train = {"micro_batch_size": micro_batch_size, "adam_epsilon": 1e-3}
    settings = test_expert_parallel.job(sizes, train, **parallel)
    settings = settings.model_dump(include={"model", "parallel", "train"}, exclude_unset=True)
    settings["train"]["document_masking"] = True
    data = {"kind": "megatron", "path": data, "valid": data}
    return RunConfig.model_validate(settings | {"data": data})


def one_by_one():
    def by_documents(passes, chunk, batch, run=ForwardBackward._pass):
        losses = []
        for tokens in torch.cat([batch.inputs, batch.labels[:, -1:]], dim=1):
            for each in tokens.tensor_split((tokens == FIRST_TOKEN).nonzero().flatten()):
                if len(each) > 1:
                    losses.append(run(passes, chunk, MicroBatch(each[None, :-1], each[None, 1:])))
        return torch.cat(losses, dim=1)

    ForwardBackward._pass = by_documents


def in_small_blocks():
    attention.QUERIES = 3


def positions_go_on():
    layers.rotate_own_positions = lambda model, slot: None


def recomputed_with_the_newest_masks():
    recomputed = layers._recomputed
    layers._recomputed = lambda forward, slot, *args, **kwargs: recomputed(
        forward, type("Elsewhere", (), {"sequences": None}), *args, **kwargs
    )


def patched_rank(rank, config, chapters, patch):
    if patch:
        patch()
    return story_rank(rank, config, chapters, None, WATCHED)


@cache
def reference(cluster, data, sizes):
    config = job(data, json.loads(sizes), micro_batch_size=3, replicas=1)
    # The masks of dropout belong to the positions in the packed sequence.
    patch = None if config.model.hidden_dropout else one_by_one
    return cluster.run(patched_rank, 1, config, story(config, {}), patch)[0]


def check(cluster, data, sizes, lost=(), recompute=(), patch=in_small_blocks, **parallel):
    """Compare losses, validation, gradients and parameters. Returns the plans of the story."""
    wanted = reference(cluster, data, json.dumps(sizes))
    config = job(data, sizes | dict(recompute), **parallel)
    turns = [Turn(2, (Coordinate(*lost),), inside=True), Turn(4, ())] if lost else []
    chapters = story_of(config, [Turn(0, ()), *turns], new_processes=False)
    told = cluster.run(patched_rank, len(members_of(chapters)), config, chapters, patch)
    reports = [done for rank in told for done in rank.steps]
    steps = [next(each for each in reports if each.step == step) for step in range(5)]
    check_like(steps, wanted.steps, TOLERANCE)
    valid = [[each.step_metrics.valid_loss for each in run] for run in (steps, wanted.steps)]
    assert valid[0][0] and valid[0] == pytest.approx(valid[1], abs=TOLERANCE)
    specs = {spec.name: spec for spec in sharded(config).tensors}
    for whole in wanted.snapshots:
        plan = next(chapter.plan for chapter in chapters if whole.step < chapter.until)
        shown = [each for rank in told for each in rank.snapshots if each.step == whole.step]
        assert len(shown) == len(plan.placement)
        for snapshot in shown:
            test_expert_parallel.check_slot(snapshot, whole, specs, plan)
    return [chapter.plan for chapter in chapters]


@pytest.mark.parametrize("dropout", [{}, DROPOUT], ids=bool)
def test_at_tp3_of_4(cluster, data, dropout):
    shape = {"tensor": 4, "replicas": 2, "sequence_parallel": True}
    _, reduced, _ = check(cluster, data, DENSE | dropout, (1, 0, 2), **shape)
    assert reduced.degrees() == ((4,), (3,))


@pytest.mark.parametrize("dropout", [{}, DROPOUT], ids=bool)
def test_with_cp2(cluster, data, dropout):
    check(cluster, data, DENSE | dropout, (1, 0, 0), SELECTIVE, **CP2)


@pytest.mark.parametrize("dropout", [{}, DROPOUT], ids=bool)
def test_in_interleaved_stages_that_recompute(cluster, data, dropout):
    sizes = OTHERS["gpt_2"] | {"num_layers": 4} | dropout
    check(cluster, data, sizes, (), FULL, pipeline=2, virtual_pipeline=2, replicas=1)


@pytest.mark.parametrize(
    ("sizes", "lost", "parallel"),
    [
        pytest.param(LATENT_EXPERTS, (), CP2 | {"expert": 2}, id="latent attention"),
        pytest.param(FAMILIES["gpt_oss"], (), CP2, id="sinks and yarn"),
        pytest.param(OTHERS["gpt_2"], (), CP2, id="learned positions"),
        pytest.param(
            test_expert_parallel.FEW_GROUPS | DROPOUT, (0, 0, 1), CUT_GROUPS, id="cut KV groups"
        ),
        pytest.param(OLMO_IN_CUT_GROUPS, (0, 0, 1), CUT_GROUPS, id="norms across cut KV groups"),
        pytest.param(OTHERS["gemma_3"] | FULL, (), CP2 | {"pipeline": 2}, id="two rotary bases"),
        pytest.param(FAMILIES["deepseek_v3"] | DROPOUT, (), CP2, id="seq_aux_loss"),
    ],
)
def test_other_models(cluster, data, sizes, lost, parallel):
    check(cluster, data, sizes, lost, **parallel)


@pytest.mark.parametrize(
    ("patch", "words"),
    [(positions_go_on, "instead of"), (recomputed_with_the_newest_masks, "CheckpointError")],
)
def test_a_planted_bug_is_found(cluster, data, patch, words):
    with pytest.raises((Mismatch, RankFailed), match=words):
        check(cluster, data, DENSE, (), FULL, patch, pipeline=2, replicas=1)


def test_dropout_changes_training_and_not_validation(cluster, data):
    still, dropped = (
        reference(cluster, data, json.dumps(each)).steps[0].step_metrics
        for each in (DENSE, DENSE | DROPOUT)
    )
    assert dropped.valid_loss == pytest.approx(still.valid_loss, abs=TOLERANCE)
    assert abs(dropped.loss - still.loss) > 1e-4
