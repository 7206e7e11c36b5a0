"""Plans, forecasts and validation errors of jobs with expert and context parallelism."""

import json
import re
from dataclasses import replace

import pytest
from builders import job_shape
from families import EXPERTS, FAMILIES, SIZES
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig
from everstep.elastic.planning.job_shape import PlacementRules, cluster_devices, preferred_devices
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.protocol.plan_delta import changed, difference
from everstep.elastic.protocol.topology import Member
from everstep.health.hangs import INNERMOST_FIRST
from everstep.ntp.layout.atoms import EXPERT, AtomCounts, AtomSizes
from everstep.ntp.layout.expert_parallel import EpGroups, ExpertMap
from everstep.ntp.layout.geometry import ParallelLayout, full_layout, with_active
from everstep.ntp.layout.groups import Coordinate, GroupAxis
from everstep.trainer.cli.main import app
from everstep.trainer.config.file import load
from everstep.trainer.model.job_shape import job_shape as shape_of_config
from everstep.trainer.own_loop.planning.expert_moves import moved_atoms
from everstep.trainer.own_loop.planning.forecast import plans_after, stopped
from everstep.trainer.own_loop.planning.memory import adoption_problem
from everstep.trainer.own_loop.planning.mirror_ring import with_best_mirror_ring
from everstep.trainer.own_loop.planning.planner import plan_generation

FIRST = [Coordinate(0, 0, 0)]


def shape_of(replicas, size, memory=0, mirrors=0):
    """A slot has 100 bytes beside its 4 atoms of experts, of 100 bytes each."""
    return job_shape(
        tensor=1,
        replicas=replicas,
        counts=AtomCounts(1, 0, 0),
        stage_sizes=AtomSizes(100, 0, 0, 0, expert=100),
        global_batch_size=240,
        rules=PlacementRules(device_memory_bytes=memory, expert_bytes=1),
        ep_groups=EpGroups(replicas, size, 1, EXPERT, 4 * size, mirrors, (0, 1)),
    )


@given(st.lists(st.integers(1, 4), min_size=1, max_size=5), st.integers(0, 300))
def test_each_position_is_computed_once_and_work_follows_speed(degrees, more):
    full, length = full_layout(AtomCounts(4, 0, 0), 4, len(degrees)), len(degrees) + more
    group = [with_active(r, tuple(range(d))) for r, d in zip(full.replicas, degrees, strict=True)]
    cut = EpGroups(len(degrees), len(degrees), speeds=(0, 1, 2, 3, 4)).positions(group, length)
    own = [[n for run in runs for n in range(run.start, run.stop)] for runs in cut]
    assert sorted(n for each in own for n in each) == list(range(length))
    for positions, degree in zip(own, degrees, strict=True):
        assert positions == sorted(positions)
        assert abs(len(positions) - 1 - more * degree / sum(degrees)) <= 1
        # The keys that its queries see.
        assert abs(sum(positions) - len(positions) * (length - 1) / 2) <= length


@given(st.sets(st.integers(0, 7), min_size=3), st.integers(1, 2))
def test_each_slot_is_mirrored_by_others_and_mirrors_as_many(left, mirrors):
    full = full_layout(AtomCounts(1, 0, 0), 1, 8)
    layout = ParallelLayout(1, tuple(each for each in full.replicas if each.replica in left))
    held = ExpertMap(EpGroups(8, 8, atoms=32, mirrors=mirrors), layout).held.values()
    assert all(len(set(each)) == 1 + mirrors for each in held)
    assert all({each[copy].slot for each in held} == left for copy in range(1 + mirrors))


@pytest.mark.parametrize("placement", ["spread", "packed"])
@pytest.mark.parametrize(("tensor", "nodes"), [(1, 3), (2, 3), (1, 4), (2, 8), (1, 9)])
def test_mirrors_are_on_other_nodes_also_after_a_loss(tmp_path, placement, tensor, nodes):
    """A stage of the team is on so many nodes."""
    replicas = nodes * 4 // tensor // (2 if placement == "spread" else 1)
    parallel = {"tensor": tensor, "pipeline": 2, "replicas": replicas, "expert": replicas * tensor}
    cluster = {"nodes": replicas * tensor // 2, "devices_per_node": 4, "placement": placement}
    train = {"steps": 1, "global_batch_size": 72, "micro_batch_size": 1, "seq_length": 3}
    job = {"model": EXPERTS | {"check": False}, "parallel": parallel | {"expert_atoms": 8}}
    (tmp_path / "job.yaml").write_text(json.dumps(job | {"cluster": cluster, "train": train}))
    shape = shape_of_config(load(tmp_path / "job.yaml"))
    devices = cluster_devices(cluster["nodes"], 4)
    preferred = preferred_devices(shape, devices)
    of_nodes = [[p for p, d in preferred.items() if d.node == n] for n in range(cluster["nodes"])]
    for lost in (*([place] for place in preferred), *of_nodes):
        for plan in plans_after(shape, devices, lost)[:2]:
            copies = [
                (place.stage, each, member.device.node)
                for place, member in plan.placement
                for each in plan.experts.held[place.slot_ref]
            ]
            assert len(set(copies)) == 2 * len(plan.placement), lost


@pytest.mark.parametrize(
    ("tensor", "stages", "replicas", "packs"), [(1, 3, 7, False), (2, 2, 9, True), (2, 3, 8, False)]
)
def test_a_node_takes_no_owner_with_its_mirror_where_replicas_straddle_nodes(
    tensor, stages, replicas, packs
):
    shape = job_shape(
        tensor=tensor,
        stages=stages,
        replicas=replicas,
        counts=AtomCounts(2, 0, 0),
        stage_sizes=AtomSizes(100, 0, 0, 0, expert=100),
        global_batch_size=240,
        rules=PlacementRules(packs_ep_groups=packs),
        ep_groups=EpGroups(replicas, replicas, 1, EXPERT, 72, 1, (0, 1, 2)),
    )
    devices = cluster_devices(6, 8)[: shape.workers]
    shape, preferred = with_best_mirror_ring(shape, devices), preferred_devices(shape, devices)
    for node in {device.node for device in devices}:
        lost = [place for place, device in preferred.items() if device.node == node]
        assert not isinstance(plans_after(shape, devices, lost), NoPlan)


def test_only_the_lost_experts_move_and_the_plan_is_rebuilt_from_its_difference():
    before, after, _ = plans_after(shape_of(8, 4), cluster_devices(1, 8), FIRST)
    assert sorted(atoms for _, _, atoms in moved_atoms(after, 0)) == [1, 1, 2]
    assert after.kept_replicas == (4, 5, 6, 7) and 7 / 8 > after.throughput > 0.8
    assert changed(before, difference(before, after)).ep_groups == after.ep_groups


def test_a_spare_comes_first_then_adoption_then_the_ep_group_is_left_out():
    def after(memory, spares):
        return plans_after(shape_of(8, 4, memory), cluster_devices(1, 8 + spares), FIRST).after

    assert after(650, 1).throughput == 1
    assert len(after(700, 0).placement) == 7
    out = after(650, 0)
    assert list(out.by_ep_group) == [1] and out.throughput == 0.5
    assert "3 ranks of EP group 0 need 700 bytes" in out.alternatives[0].why_not
    assert "need 700 bytes" in adoption_problem(shape_of(8, 4, 650))
    assert adoption_problem(shape_of(8, 4, 700)) is None


def test_the_warning_counts_the_shards_that_a_ep_group_hands_over():
    shape = shape_of(8, 4, 850)
    rules = replace(shape.rules, element_bytes=9, guest_bytes=1, part_bytes=8)
    problem = adoption_problem(replace(shape, optimizer_copies=2, rules=rules))
    assert "a full replica needs 900 bytes per GPU with 1/2 of the optimizer state" in problem
    assert "optimizer" not in adoption_problem(shape_of(8, 4, 650))


def test_a_ep_group_that_was_left_out_comes_back_with_its_device():
    shape, devices = shape_of(8, 4, 650), cluster_devices(1, 8)
    out = plans_after(shape, devices, FIRST).after
    workers = {device: Member(device, 1) for device in devices}
    back = plan_generation(shape, stopped(out, workers, preferred_devices(shape, devices)))
    assert back.throughput == 1 and sum(atoms for _, _, atoms in moved_atoms(back, 0)) == 16


def test_a_worker_has_no_memory_for_the_experts_of_two_places():
    lost = [*FIRST, Coordinate(5, 0, 0)]
    assert "need 700 bytes" in plans_after(shape_of(8, 4, 650), cluster_devices(1, 8), lost).reason


def test_one_ep_group_needs_a_mirror_and_memory():
    devices = cluster_devices(1, 4)
    assert plans_after(shape_of(4, 4, mirrors=1), devices, FIRST).after.throughput > 0.6
    assert (
        "no surviving worker holds experts 0-3"
        in plans_after(shape_of(4, 4), devices, FIRST).reason
    )
    tight = plans_after(shape_of(4, 4, 650, mirrors=1), devices, FIRST)
    assert isinstance(tight, NoPlan) and "need 700 bytes" in tight.reason


def test_a_stage_without_experts_loses_none():
    shape = replace(shape_of(4, 4), stages=2, sizes=shape_of(4, 4).sizes * 2)
    shape = replace(shape, ep_groups=replace(shape.ep_groups, dense_stages=(0,)))
    after = plans_after(shape, cluster_devices(1, 8), FIRST).after
    assert not list(moved_atoms(after, 0)) and list(moved_atoms(after, 1))


def test_a_quarantined_device_is_used_rather_than_leave_one_copy_of_the_experts():
    shape, devices = shape_of(8, 4, 650), cluster_devices(1, 8)
    out = plans_after(shape, devices, FIRST).after
    back = stopped(out, {d: Member(d, 1) for d in devices}, preferred_devices(shape, devices))
    assert (
        len(plan_generation(shape, replace(back, quarantined=frozenset(devices[:1]))).by_ep_group)
        == 2
    )


def test_fewer_nodes_begin_with_whole_ep_groups():
    cluster = ClusterConfig(nodes=16, devices_per_node=1, start_timeout_seconds=1)
    allocation = Allocation("job", 15, 0, "here", 1, "peer")
    fitted = allocation.fit(cluster, ParallelConfig(replicas=16, expert=4))
    assert (fitted["parallel"]["replicas"], fitted["cluster"]["spare_devices"]) == (12, 3)


def test_a_hang_can_be_placed_in_every_kind_of_group():
    assert sorted(axis.split()[0] for axis in GroupAxis) == sorted(INNERMOST_FIRST)


def test_a_packed_ep_group_has_a_stage_on_one_node():
    shape = replace(shape_of(4, 2), stages=2, rules=PlacementRules(packs_ep_groups=True))
    preferred = preferred_devices(shape, cluster_devices(4, 2))
    assert all(device.node == p.replica // 2 * 2 + p.stage for p, device in preferred.items())


def command(tmp_path, name, model, parallel, *more):
    train = {"steps": 1, "global_batch_size": 8, "micro_batch_size": 1, "seq_length": 3}
    job = {"model": model | {"check": False}, "parallel": parallel, "train": train}
    (tmp_path / "job.yaml").write_text(json.dumps(job))
    result = CliRunner().invoke(app, [name, str(tmp_path / "job.yaml"), *more])
    return result.exit_code, " ".join(result.output.split())


GROUPS = EXPERTS | {"moe_router_topk": 3}
GROUPS |= {"megatron": {"moe_router_num_groups": 4, "moe_router_group_topk": 1}}


@pytest.mark.parametrize(
    ("model", "parallel", "words"),
    [
        (
            EXPERTS,
            {"replicas": 6, "expert": 4},
            "4 replicas do not divide parallel.replicas (6). Set it to 3",
        ),
        (
            EXPERTS,
            {"tensor": 2, "replicas": 3, "expert": 3},
            "parallel.tensor (2), but an expert-parallel group consists of whole replicas. Set it "
            "to 4",
        ),
        (SIZES, {"replicas": 3, "context": 2}, "Set it to 1, or parallel.replicas to 4"),
        (EXPERTS, {"replicas": 6, "expert": 3, "context": 2}, "parallel.expert to a multiple of 2"),
        (SIZES, {"replicas": 4, "context": 4}, "train.seq_length (3). Set it to 3 or less"),
        (SIZES, {"replicas": 2, "expert": 2}, "the model has no experts"),
        (
            EXPERTS,
            {"expert_atoms": 3},
            "3 does not divide the columns of an expert and its biases (8)",
        ),
        (
            EXPERTS,
            {"tensor": 2, "replicas": 8, "expert": 16, "expert_atoms": 1},
            "each fill only 8. Set it to 8 or less, or set parallel.expert_atoms to 2",
        ),
        (GROUPS, {}, "which leaves 2 experts, but each token needs 3. Set it to 2 or more"),
        (FAMILIES["own_module"], {"replicas": 2, "context": 2}, "only module that mixes positions"),
    ],
)
def test_what_cannot_be_is_refused_before_anything_starts(tmp_path, model, parallel, words):
    code, output = command(tmp_path, "run", model, parallel, "--run-dir", str(tmp_path / "run"))
    assert code == 2 and words in output and not (tmp_path / "run").exists(), output


def test_the_forecast_shows_ep_groups_placements_and_too_little_memory(tmp_path):
    parallel, memory = {"replicas": 4, "expert": 2, "context": 2}, "cluster.device_memory_bytes"
    code, output = command(tmp_path, "plan", EXPERTS, parallel, "--fail", "0.0")
    assert code == 0, output
    assert "1 slot, each with 32 of 32 expert blocks, tokens per CP rank 3" in output
    assert "cluster.placement=packed each stage of an EP group spans 1 node" in output
    _, output = command(tmp_path, "plan", EXPERTS, parallel, "--set", f"{memory}=380000")
    assert "WARNING After the loss of one GPU, the 1 ranks of EP group 0 need" in output
    code, output = command(tmp_path, "run", EXPERTS, parallel, "--set", f"{memory}=300000")
    assert code == 2 and "the 2 ranks of EP group 0 need" in output


@pytest.mark.parametrize("placement", ["spread", "packed"])
def test_each_placement_is_forecast_with_its_own_ring(tmp_path, placement):
    parallel = {"tensor": 2, "pipeline": 2, "replicas": 4, "expert": 8}
    settings = f"placement={placement}", "nodes=2", "devices_per_node=8"
    more = [word for each in settings for word in ("--set", f"cluster.{each}")]
    _, output = command(tmp_path, "plan", EXPERTS, parallel, *more)
    assert re.search(r"spans 2 nodes; without node0, throughput is \d", output), output
    assert "spans 1 node, 16 mirrors on the owner's node; without node0, the job needs" in output
