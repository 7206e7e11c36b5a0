"""State read from a checkpoint at another layout than the one that saved it: every bit is there.

Also what a worker says of a checkpoint that it cannot use.
"""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from builders import shape_of
from harness import Cluster, Mismatch, Rank
from msgspec.structs import replace
from saved import numbered, save
from test_training_equivalence import configuration

from benchmarks.lib.layouts import vacate
from everstep.elastic.checkpoint.folder import Checkpoint, read_manifest
from everstep.elastic.checkpoint.manifest import MANIFEST, StateKind, encode
from everstep.elastic.checkpoint.node_local import CheckpointSource
from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.elastic.planning.job_shape import preferred_devices
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.comm.process_groups import is_connection_error
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.own_loop.planning.planner import plan_generation
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.step.training import Training
from everstep.trainer.own_loop.step.weights_digest import WeightsDigest
from everstep.trainer.own_loop.worker.trainable import CheckpointUnusable

pytestmark = pytest.mark.chaos


def write_manifest(checkpoint: Checkpoint, **changes: Any) -> None:
    manifest = replace(checkpoint.manifest, **changes)
    Path(checkpoint.folder, MANIFEST).write_bytes(encode(manifest))


def saved_by(
    location: Path, config: RunConfig, tensor: int, replicas: int, *lost: SlotRef, stages: int = 1
) -> Checkpoint:
    """A checkpoint of the job's model that another layout wrote, with the digest of its weights."""
    shape = shape_of(config)
    layout: ParallelLayout = full_layout(shape.measured.counts, tensor, replicas)
    for slot in lost:
        layout = vacate(layout, slot)
    checkpoint = save(location, shape, layout, stages)
    whole = full_layout(shape.measured.counts, 1, 1).replicas[0]
    state = ShardState(shape.measured.tensors, whole, 0, torch.float64, torch.device("cpu"))
    for placement in state.shards.placements:
        values = numbered(shape, StateKind.MASTER, placement.spec)
        state.shards.tensor(state.master, placement).copy_(values)
    digest = sum(WeightsDigest(state).parts()) % 2**64
    write_manifest(checkpoint, weights_digest=f"{digest:016x}")
    return Checkpoint(checkpoint.location, read_manifest(checkpoint.folder))


def restoring_plan(config: RunConfig, checkpoint: Checkpoint, *absent: Coordinate) -> Plan:
    """The first plan of a job that is started again, without the workers of these places."""
    shape, devices = job_shape(config), cluster_devices(config)
    preferred = preferred_devices(shape, devices)
    missing = {preferred[place] for place in absent}
    workers = {device: Member(device, 1) for device in devices if device not in missing}
    situation = PlannerInput(
        1, workers, Answers(), {}, "", preferred, checkpoint=checkpoint.manifest.id
    )
    plan = plan_generation(shape, situation)
    assert isinstance(plan, Plan) and plan.rolls_back, plan
    return plan


def trainer_of(rank: Rank, config: RunConfig, plan: Plan) -> tuple[Training, Coordinate]:
    """The trainer of a rank that has the groups of `plan`, and its place."""
    place = plan.placement[rank.rank].coordinate
    groups = rank.groups()
    rank.adopt(
        groups,
        plan.layout,
        place.slot_ref,
        stage=place.stage,
        stages=plan.stages,
        holders=plan.holders,
    )
    return Training(config, groups, torch.device("cpu"), in_optimizer=lambda: None), place


def restored_on(rank: Rank, config: RunConfig, plan: Plan) -> Training:
    """The trainer of a rank that has adopted `plan`."""
    training, place = trainer_of(rank, config, plan)
    training.reshard(plan, place)
    training.promote()
    return training


def check_rank(rank: Rank, config: RunConfig, plan: Plan) -> int:
    """Compare all that a slot holds with the numbers that were saved; returns how many bytes."""
    current = restored_on(rank, config, plan).current
    state, shape = current.state, shape_of(config)
    compared = 0
    for kind, flat in zip(StateKind, state.persistent, strict=True):
        for placement in state.shards.placements:
            found, held = flat[placement.offset : placement.stop], placement.elements
            local = state.local_part(placement.spec, numbered(shape, kind, placement.spec))
            if not torch.equal(found, local.flatten()[held.start : held.stop].to(found.dtype)):
                raise Mismatch(f"rank {rank.rank}: {kind.of(placement.spec.name)} differs")
            compared += found.nbytes
    # As at the beginning of a step: the other shards and the guests get the weights now.
    current.sync.gather_parameters()
    current.sync.begin(1)
    current.sync.forget()
    model = {name: each for chunk in current.chunks for name, each in tensors_of(chunk).items()}
    for spec in state.specs:
        found = model[spec.name].detach().flatten()
        wanted = state.local_part(spec, numbered(shape, StateKind.MASTER, spec))
        if not torch.equal(found, wanted.flatten().to(state.master.dtype).to(found.dtype)):
            raise Mismatch(f"rank {rank.rank}: the model lacks the master weights of {spec.name}")
    return compared


@pytest.mark.parametrize("read", ["once", "each"])
def test_a_nonuniform_job_reads_what_another_layout_saved(
    cluster: Cluster, tmp_path: Path, read: str
) -> None:
    config = with_checkpoints(configuration(3, 2), tmp_path, read=read)
    checkpoint = saved_by(tmp_path, config, 2, 3, SlotRef(1, 0))
    plan = restoring_plan(config, checkpoint, Coordinate(0, 0, 1))
    assert [replica.degree for replica in plan.layout.replicas] == [2, 3]
    assert bool(plan.moves_of(0).moves) == (read == "once")
    assert min(cluster.run(check_rank, len(plan.placement), config, plan)) > 0


@pytest.mark.parametrize(("replicas", "mirrors"), [(3, 0), (5, 1)])
def test_owners_mirrors_and_guests_read_their_own_state(
    cluster: Cluster, tmp_path: Path, replicas: int, mirrors: int
) -> None:
    config = configuration(2 - mirrors, replicas, batch=replicas * 2)
    train = config.train.model_copy(update={"shard_optimizer": True, "optimizer_mirrors": mirrors})
    config = with_checkpoints(config.model_copy(update={"train": train}), tmp_path)
    checkpoint = saved_by(tmp_path, config, 3, 2, SlotRef(1, 0))
    plan = restoring_plan(config, checkpoint, *([] if mirrors else [Coordinate(0, 0, 1)]))
    assert [len(each) for each in plan.holders] == [1 + mirrors] * 2
    # A reader refuses the checkpoint unless the digests of the owners add up to the saved one.
    assert min(cluster.run(check_rank, len(plan.placement), config, plan)) > 0


@pytest.mark.parametrize("stages", [1, 2])
def test_a_tied_embedding_is_read_by_the_last_stage_too(
    cluster: Cluster, tmp_path: Path, stages: int
) -> None:
    config = configuration(1, 2, 2, untie_embeddings_and_output_weights=False)
    config = with_checkpoints(config, tmp_path)
    checkpoint = saved_by(tmp_path, config, 2, 1, stages=stages)
    plan = restoring_plan(config, checkpoint)
    assert min(cluster.run(check_rank, 4, config, plan)) > 0


def test_a_model_in_bfloat16_gets_its_parameters_from_the_master(
    cluster: Cluster, tmp_path: Path
) -> None:
    config = configuration(2, 1)
    train = config.train.model_copy(update={"dtype": "bfloat16"})
    config = with_checkpoints(config.model_copy(update={"train": train}), tmp_path)
    checkpoint = saved_by(tmp_path, config, 1, 1)
    # These numbers were saved in float64, so their bits are others.
    write_manifest(checkpoint, weights_digest=None)
    plan = restoring_plan(config, checkpoint)
    assert min(cluster.run(check_rank, 2, config, plan)) > 0


# Checkpoints that cannot be used.


def refusal(rank: Rank, config: RunConfig, plan: Plan) -> str:
    with pytest.raises((CheckpointUnusable, StorageUnreadable)) as refused:
        restored_on(rank, config, plan)
    return f"{refused.typename}: {refused.value}"


def remove_share(checkpoint: Checkpoint) -> None:
    Path(checkpoint.folder, checkpoint.manifest.shard_names()[0]).unlink()


def flip_a_bit(checkpoint: Checkpoint) -> None:
    share = Path(checkpoint.folder, checkpoint.manifest.shard_names()[0])
    content = bytearray(share.read_bytes())
    content[len(content) // 2] ^= 1
    share.write_bytes(content)


def never_answer(checkpoint: Checkpoint) -> None:
    """Whoever opens the manifest waits for a writer."""
    manifest = Path(checkpoint.folder, MANIFEST)
    manifest.unlink()
    os.mkfifo(manifest)


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (remove_share, ["Unusable", "s0-r0-t0.distcp is missing"]),
        (flip_a_bit, ["Unusable", "s0-r0-t0.distcp: chunk ", "has checksum", "instead of"]),
        (lambda saved: write_manifest(saved, format=99), ["format 99", "reads only formats up to"]),
        (lambda saved: write_manifest(saved, weights_digest="7" * 16), ["digest", "7" * 16]),
        (lambda saved: write_manifest(saved, tensors=()), ["a different model", "absent", "more"]),
        (never_answer, ["Unreadable", "no data arrived from", "for 1 s"]),
        (lambda saved: shutil.rmtree(saved.folder), ["Unreadable", "No such file"]),
    ],
    ids=["missing", "flipped", "newer", "exchanged", "other model", "silent", "empty mount"],
)
def test_a_checkpoint_that_cannot_be_used_is_refused_with_the_reason(
    cluster: Cluster, tmp_path: Path, spoil: Callable[[Checkpoint], None], said: list[str]
) -> None:
    config = configuration(1, 1)
    health = config.health.model_copy(update={"progress_initial_seconds": 1.0})
    config = with_checkpoints(config.model_copy(update={"health": health}), tmp_path)
    checkpoint = saved_by(tmp_path, config, 1, 1)
    spoil(checkpoint)
    (reason,) = cluster.run(refusal, 1, config, restoring_plan(config, checkpoint))
    assert all(part in reason for part in said), reason


def test_an_agent_that_ended_is_a_lost_peer_until_it_is_named_again(
    cluster: Cluster, tmp_path: Path
) -> None:
    config = with_checkpoints(configuration(1, 1), tmp_path)
    checkpoint = saved_by(tmp_path, config, 1, 1)
    cluster.run(read_from_agents_that_ended, 1, config, restoring_plan(config, checkpoint))


def read_from_agents_that_ended(rank: Rank, config: RunConfig, plan: Plan) -> None:
    training, place = trainer_of(rank, config, plan)
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        ports = [each.getsockname()[1] for each in (one, two)]
    for port in ports:
        source = CheckpointSource(f"127.0.0.1:{port}", "node0/it", ("s0-r0-t0.distcp",))
        served = replace(plan, sources=(source,))
        with pytest.raises(RuntimeError, match="Connection refused") as lost:
            training.reshard(served, place)
        assert is_connection_error(lost.value)
        with pytest.raises(StorageUnreadable, match="Connection refused"):
            training.reshard(served, place)


def with_checkpoints(config: RunConfig, location: Path, **settings: str) -> RunConfig:
    changes = {"location": str(location), **settings}
    return config.model_copy(update={"checkpoint": config.checkpoint.model_copy(update=changes)})
