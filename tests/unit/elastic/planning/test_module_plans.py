"""Plans for a MIMO job whose modules have GPUs of their own, and how its samples are shared."""

from collections import Counter
from fractions import Fraction

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from megatron_cluster import Cluster
from megatron_stage import shape_of

from everstep.elastic.planning.placing.module_choice import MAX_PASSES, smallest_job
from everstep.elastic.planning.predictions import newcomers
from everstep.elastic.planning.shape.module_grids import LANGUAGE, Bridge, ModuleGrid, replicas_in
from everstep.elastic.planning.straggler_mitigation import kinds_of_work
from everstep.elastic.protocol.plan import NoPlan
from everstep.trainer.views.plan_formatting import after_a_loss


def job(encoders=2, languages=2, tensor=2, stages=1, together=1, **options):
    """A TP1 encoder on the first GPUs, and a language model on the others."""
    modules = (
        ModuleGrid("images", 0, 1, 1, encoders),
        ModuleGrid(LANGUAGE, encoders, tensor, tensor, languages, stages, together),
    )
    return shape_of(1, 1, modules[-1].ranks.stop, 4 * languages, modules=modules, **options)


def sizes(cluster, *without):
    plan = cluster.plan(*without)
    if isinstance(plan, NoPlan):
        return plan.reason
    return replicas_in(cluster.shape.megatron.modules, plan.rows)


@pytest.mark.parametrize(
    ("shape", "lost", "expected"),
    [
        pytest.param(job(), [0], (1, 2), id="only the encoder shrinks"),
        pytest.param(job(), [5], (2, 1), id="only the language model shrinks"),
        pytest.param(job(), [0, 5], (2, 1), id="a survivor takes the encoder's rank"),
        pytest.param(job(4, 4), [0], (2, 4), id="three encoders would not divide four"),
        pytest.param(job(4, 4), [4], (3, 3), id="the encoder follows, for the bridge"),
        pytest.param(job(2, 8), [2], (2, 6), id="seven would read too many batches"),
        pytest.param(job(5, 5), [0], (4, 4), id="one encoder would run five batches at once"),
        pytest.param(job(1, 2), [0], (1, 1), id="the last encoder gets a GPU of the other"),
        pytest.param(job(1, 4, together=2), [1], (1, 2), id="expert groups stay whole"),
        pytest.param(job(1, 1), [0], "the job needs 3 GPUs and has 2", id="too few"),
    ],
)
def test_what_is_left_of_each_module(shape, lost, expected):
    assert sizes(Cluster(shape, per_node=32), *lost) == expected


def test_a_job_that_cannot_shrink_waits_with_its_reason_unless_it_has_a_spare():
    shape = job(fewest_replicas=6, why_not_fewer="it prefetches")
    assert sizes(Cluster(shape), 0).endswith("it cannot run with fewer replicas: it prefetches")
    assert sizes(cluster := Cluster(shape, per_node=8, spares=1), 3) == (2, 2)
    assert cluster.ranks() == [0, 1, 2, 6, 4, 5]


def test_a_replica_with_pipeline_stages_is_dropped_in_each_of_them():
    cluster = Cluster(job(1, 3, stages=2), per_node=16)
    assert cluster.plan(3).reason.endswith(
        "1 of 1 images replicas (TP1), 2 of 3 language replicas (TP2)"
    )
    assert cluster.ranks() == [0, 1, 2, 5, 6, 7, 8, 11, 12]


@pytest.mark.parametrize(
    ("spares", "ranks"), [(0, [0, 1, 4, 5]), (1, [3, 6, 0, 1, 4, 5]), (2, [0, 1, 6, 7, 4, 5])]
)
def test_a_tensor_parallel_group_that_must_stay_on_one_node_moves_as_a_whole(spares, ranks):
    cluster = Cluster(job(across_nodes=False), per_node=2, spares=spares)
    cluster.plan(2)
    assert cluster.ranks() == ranks


def test_a_module_grows_when_its_gpu_returns_and_not_for_a_gpu_that_is_of_no_use():
    cluster = Cluster(job(), per_node=8)
    plan = cluster.plan(4, 5)
    assert not newcomers(cluster.shape, cluster.situation(4), plan)
    assert len(newcomers(cluster.shape, cluster.situation(), plan)) == 2


def test_only_the_gpus_of_one_module_are_compared_for_speed():
    cluster = Cluster(job(), per_node=8)
    kinds = kinds_of_work(cluster.shape, cluster.plans[1])
    assert sorted(Counter(kinds.values()).values()) == [2, 4]


def test_the_dry_run_says_what_a_loss_in_each_module_leads_to():
    cluster = Cluster(job(), per_node=8)
    images, language = after_a_loss(cluster.shape, cluster.devices).split(". ")
    assert images.startswith("If a GPU of the images module is lost, the job continues with 1 of 2")
    assert "1 of 2 language replicas (TP2) and the same global batch, at 50%" in language


replicas = st.integers(1, 8)


@given(replicas, replicas, st.integers(1, 3), st.integers(0, 2), st.booleans(), st.data())
def test_any_plan_has_whole_replicas_that_the_bridge_accepts(
    encoders, languages, tensor, spares, across_nodes, data
):
    assume(Bridge(encoders, languages, encoders, languages).is_accepted)
    shape = job(encoders, languages, tensor, across_nodes=across_nodes)
    cluster = Cluster(shape, per_node=6, spares=spares)
    lost = data.draw(st.sets(st.integers(0, len(cluster.devices) - 1)))
    if isinstance(plan := cluster.plan(*lost), NoPlan):
        assert len(cluster.devices) - len(lost) < smallest_job(shape) or not across_nodes
        return
    assert lost.isdisjoint(cluster.ranks())
    for module in shape.megatron.modules:
        for replica in range(module.replicas):
            assert len({rank in plan.rows for rank in module.ranks_of(replica)}) == 1
    bridge = Bridge(encoders, languages, *replicas_in(shape.megatron.modules, plan.rows))
    assert bridge.is_accepted
    assert bridge.most_passes <= MAX_PASSES
    assert not newcomers(shape, cluster.situation(*lost), plan)
    assert len(cluster.plan().rows) == shape.replicas


@given(replicas, replicas, st.integers(1, 3), st.data())
def test_each_microbatch_gets_the_embeddings_of_its_own_samples(encoders, languages, rounds, data):
    now = [data.draw(st.integers(1, each)) for each in (encoders, languages)]
    bridge, microbatches = Bridge(encoders, languages, *now), rounds * languages
    assume(bridge.is_accepted and Bridge(encoders, languages, encoders, languages).is_accepted)
    # Each microbatch has so many samples, which any of these numbers of replicas divides.
    size = 840

    def samples(piece):
        batch = Fraction(size * languages, encoders)
        return range(*(int((piece.batch + end) * batch) for end in (piece.start, piece.stop)))

    for round_ in range(-(-microbatches // bridge.languages)):
        sent = [bridge.deliveries(each, round_, microbatches) for each in range(bridge.encoders)]
        # Megatron's bridge hands on what the encoders send in this order.
        got = [n for some in sent for pieces in some for piece in pieces for n in samples(piece)]
        taken = range(round_ * bridge.languages, (round_ + 1) * bridge.languages)
        real = [each - bridge.languages * (each >= microbatches) for each in taken]
        due = [each * size + n for each in real for n in range(size)]
        assert got == due
        for some in sent:
            assert len(some) == max(1, bridge.languages // bridge.encoders)
            assert len({piece.batch for pieces in some for piece in pieces}) <= bridge.most_passes
