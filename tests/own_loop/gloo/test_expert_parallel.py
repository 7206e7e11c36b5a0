"""Expert and context parallelism, compared with one process in float64.

The real planner, worker and step loop go through a story: a worker is lost in the middle of step 2,
and all are back in step 4. Each gradient and parameter of each slot is compared, in a step at full
strength, in the one that is taken up again, and in the last one.
"""

import json
from functools import cache

import pytest
import torch
from dense import in_atoms, run_of
from families import EXPERTS, FAMILIES, OTHERS, SIZES
from harness import Mismatch
from story import Turn, members_of, story, story_of, story_rank
from test_training_equivalence import check_like, configuration, run_story

from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.comm.communicator import CPU
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.model.metadata import sharded
from everstep.trainer.own_loop.rerun.corruption import Corruption
from everstep.trainer.own_loop.rerun.state_check import StateCheck
from everstep.trainer.own_loop.rerun.state_digest import Compared

WATCHED = (0, 2, 4)
TOLERANCE = 1e-9
SIX = EXPERTS | {
    "num_moe_experts": 6,
    "add_bias_linear": True,
    "megatron": {"moe_aux_loss_coeff": 0.1},
}
DEEPSEEK = FAMILIES["deepseek_v3"]
FEW_GROUPS = SIZES | {"num_attention_heads": 8, "num_query_groups": 2}


def job(model, train=(), **parallel):
    settings = configuration(1, 1).model_dump(include={"data", "train"})
    settings["train"] |= {"seq_length": 13, "global_batch_size": 7, "valid_every": 2}
    settings["train"] |= {"valid_samples": 5} | dict(train)
    settings["data"]["valid"] = settings["data"]["path"]
    return RunConfig.model_validate(settings | {"model": model, "parallel": parallel})


@cache
def reference(cluster, model):
    config = job(json.loads(model) | {"recompute_granularity": None})
    return cluster.run(story_rank, 1, config, story(config, {}), None, WATCHED)[0]


def check(cluster, model, lost, train=(), split=None, trap=None, **parallel):
    """Returns the plans of the story."""
    config, wanted = job(model, train, **parallel), reference(cluster, json.dumps(model))
    gone = tuple(Coordinate(*place) for place in lost)
    turns = [Turn(0, ()), Turn(2, gone, inside=True), Turn(4, ())] if lost else [Turn(0, ())]
    chapters = story_of(config, turns, split)
    told = cluster.run(story_rank, len(members_of(chapters)), config, chapters, trap, WATCHED)
    reports = [done for rank in told for done in rank.steps]
    steps = [next(each for each in reports if each.step == step) for step in range(5)]
    check_like(steps, wanted.steps, TOLERANCE)
    valid = [[each.step_metrics.valid_loss for each in run] for run in (steps, wanted.steps)]
    assert valid[0] == pytest.approx(valid[1], abs=TOLERANCE)
    specs = {spec.name: spec for spec in sharded(config).tensors}
    for whole in wanted.snapshots:
        plan = next(chapter.plan for chapter in chapters if whole.step < chapter.until)
        shown = [each for rank in told for each in rank.snapshots if each.step == whole.step]
        assert len(shown) == len(plan.placement)
        for snapshot in shown:
            check_slot(snapshot, whole, specs, plan)
        check_copies([each for each in reports if each.step == whole.step], plan)
    return [chapter.plan for chapter in chapters]


def check_slot(snapshot, whole, specs, plan):
    place, experts = snapshot.place, plan.experts
    for what in ("gradients", "parameters"):
        for name, got in getattr(snapshot, what).items():
            spec, wanted = specs[name], in_atoms(specs[name], getattr(whole, what)[name])
            runs = plan.layout.replica(place.replica).shards.owned(spec.axis, place.slot)
            if experts and spec.axis == experts.axis:
                runs = experts.atoms(experts.held[place.slot_ref][0])
            if spec.axis:
                atoms = [atom for run in runs for atom in range(run.start, run.stop)]
                own = wanted.index_select(spec.atom_dim, torch.tensor(atoms))
            else:
                own = wanted
            own = run_of(own, snapshot.elements[name])
            if not got.numel() + own.numel():
                continue
            error = (got.flatten() - own).abs().max() / (wanted.abs().max() or 1)
            if not error <= TOLERANCE:
                raise Mismatch(f"step {whole.step}: {what} of {name} at {place}: {error:.1e}")


def check_copies(reports, plan):
    """All teams, and all mirrors, have the same bits."""
    ep_groups = [
        [e.expert_digests for e in reports if plan.ep_group_of(e.replica) == n]
        for n in plan.by_ep_group
    ]
    if (
        len({sum(copy) % 2**64 for ep_group in ep_groups for copy in zip(*ep_group, strict=True)})
        > 1
    ):
        raise Mismatch("the copies of the experts differ")


@pytest.mark.chaos
def test_expert_blocks_are_adopted_within_a_replica(cluster):
    _, reduced, _ = check(cluster, SIX, [(1, 0, 0)], tensor=3, replicas=2, expert_atoms=4)
    shards = reduced.layout.replica(1).shards
    assert [shards.local_atoms("expert_block", slot) for slot in range(3)] == [0, 12, 12]


@pytest.mark.chaos
@pytest.mark.parametrize("atoms", [1, 4])
def test_six_experts_on_a_ep_group_of_four_with_unequal_shares(cluster, atoms):
    check(
        cluster,
        SIX,
        [],
        {"micro_batch_size": 2},
        (3, 0, 3, 1),
        replicas=4,
        expert=4,
        expert_atoms=atoms,
    )


@pytest.mark.chaos
def test_one_ep_group_goes_on_from_its_mirrors(cluster):
    _, reduced, _ = check(cluster, SIX, [(1, 0, 0)], replicas=4, expert=4)
    assert reduced.kept_gradients is None and len(reduced.experts.layout.replicas[0].active) == 3


@pytest.mark.chaos
@pytest.mark.parametrize("sequence_parallel", [False, True])
def test_a_ep_group_with_tensor_parallelism(cluster, sequence_parallel):
    shape = {"tensor": 2, "replicas": 2, "expert": 4, "sequence_parallel": sequence_parallel}
    _, reduced, _ = check(cluster, DEEPSEEK, [(0, 0, 1)], **shape)
    assert reduced.degrees() == ((1,), (2,))


@pytest.mark.chaos
@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_healthy_ep_group_keeps_its_gradients_and_groups(cluster, is_sharded):
    train = {"shard_optimizer": is_sharded}
    whole, reduced, _ = check(cluster, SIX, [(3, 0, 0)], train, replicas=4, expert=2)
    assert bool(whole.holders) == is_sharded
    assert (
        [each.replica for each in reduced.kept_gradients.kept] == [0, 1] == [*reduced.kept_replicas]
    )


@pytest.mark.chaos
@pytest.mark.parametrize("chunks", [1, 2])
def test_a_ep_group_with_stages(cluster, chunks):
    model = DEEPSEEK | {"recompute_granularity": "full"}
    if chunks > 1:
        model = SIX | {"num_layers": 4}
    check(cluster, model, [(1, 1, 0)], pipeline=2, virtual_pipeline=chunks, replicas=3, expert=3)


@pytest.mark.chaos
def test_workers_take_experts_to_another_stage_and_ep_group(cluster):
    lost = [(0, 0, 0), (3, 0, 0)]
    assert check(cluster, SIX, lost, pipeline=2, replicas=4, expert=2)[1].movers


@pytest.mark.chaos
@pytest.mark.parametrize("context", [2, 3])
def test_a_context_is_cut_unevenly_and_anew(cluster, context):
    check(cluster, FAMILIES["llama_3_1"], [(1, 0, 0)], replicas=context, context=context)


@pytest.mark.chaos
@pytest.mark.parametrize("sequence_parallel", [False, True])
def test_a_context_between_unlike_degrees(cluster, sequence_parallel):
    shape = {"tensor": 3, "replicas": 2, "context": 2, "sequence_parallel": sequence_parallel}
    _, reduced, _ = check(cluster, FAMILIES["llama_3_1"], [(0, 0, 1)], **shape)
    fewer, more = reduced.ep_groups.positions(reduced.layout.replicas, 13)
    assert reduced.degrees() == ((2,), (3,)) and sum(map(len, fewer)) < sum(map(len, more))


@pytest.mark.chaos
def test_a_context_with_cut_kv_groups(cluster):
    check(cluster, FEW_GROUPS, [(0, 0, 1)], tensor=3, replicas=2, context=2)


@pytest.mark.chaos
def test_a_context_with_stages_and_a_healthy_ep_group(cluster):
    model = FAMILIES["llama_3_1"] | {"recompute_granularity": "selective"}
    _, reduced, _ = check(cluster, model, [(0, 1, 0)], pipeline=2, replicas=4, context=2)
    assert [each.replica for each in reduced.kept_gradients.kept] == [2, 3]


@pytest.mark.chaos
@pytest.mark.parametrize("name", ["gpt_oss", "gpt_2", "llama_4"])
def test_a_context_with_windows_sinks_and_other_positions(cluster, name):
    check(cluster, (FAMILIES | OTHERS)[name], [], replicas=2, context=2)


@pytest.mark.chaos
def test_context_and_experts_together(cluster):
    check(cluster, DEEPSEEK, [(2, 0, 0)], replicas=4, context=2, expert=4)


@pytest.mark.chaos
def test_context_and_experts_with_every_other_parallelism(cluster):
    shape = {"tensor": 2, "pipeline": 2, "replicas": 2, "sequence_parallel": True}
    model = DEEPSEEK | {"recompute_granularity": "full"}
    check(cluster, model, [(1, 1, 0)], context=2, expert=4, **shape)


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("trap", "parallel"),
    [
        ("dummy_microbatches_counted", {"replicas": 2, "expert": 2}),
        ("experts_not_summed", {"replicas": 2, "expert": 2}),
        ("positions_from_zero", {"replicas": 2, "context": 2}),
    ],
)
def test_a_bug_that_is_planted_in_a_ep_group_is_found(cluster, trap, parallel):
    with pytest.raises(Mismatch):
        check(cluster, SIX, [], trap=trap, **parallel)


@pytest.mark.chaos
def test_blocks_of_experts_take_the_grouped_kernel(cluster):
    model = EXPERTS | {"moe_ffn_hidden_size": 16, "megatron": {"moe_grouped_gemm": True}}
    config = job(model, {"dtype": "float32"}, replicas=3, expert=3)
    got = run_story(cluster, config, story(config, {}), "only_grouped_kernels")
    check_like(got, reference(cluster, json.dumps(model)).steps, 1e-4)


def flipped_rank(rank, plan, wrong, copy):
    """What all conclude if a bit flipped in one copy of a rank's experts, before its last
    update."""
    groups, place = rank.groups(), plan.placement[rank.rank].coordinate
    names = [str(member) for _, member in plan.placement]
    groups.adopt(plan.groups_of(rank.rank), names, rank.rank, 1, rank.store(), frozenset())
    copies = [torch.full((3, 5), slot + 1.0) for _, slot in plan.experts.held[place.slot_ref]]
    if rank.rank == wrong:
        copies[copy][1].view(torch.int32)[2] ^= 1
    states = [[Compared.of(flat, 5) for flat in each] for each in (torch.ones(3, 5), *copies)]
    check = StateCheck(1, states, None, None, plan, place, groups, CPU)
    claims = torch.tensor(check.claim(1), dtype=torch.float64)
    torch.distributed.all_reduce(claims, group=groups.world)
    check.hear(claims.tolist())
    return check.find() if check.is_violated else None


@pytest.mark.chaos
@pytest.mark.parametrize(("replicas", "expert", "copy"), [(6, 2, 0), (3, 3, 1)])
def test_a_flipped_bit_in_the_experts_of_a_ep_group_is_found(cluster, replicas, expert, copy):
    (chapter,) = story(job(SIX, {"optimizer_mirrors": 2}, replicas=replicas, expert=expert), {})
    assert set(cluster.run(flipped_rank, replicas, chapter.plan, None, copy)) == {None}
    found = cluster.run(flipped_rank, replicas, chapter.plan, 1, copy)
    assert set(found) == {Corruption(frozenset({Coordinate(1, 0, 0)}), is_tied=False)}
