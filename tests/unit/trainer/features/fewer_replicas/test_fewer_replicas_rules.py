"""The microbatches that each of fewer replicas runs, and the jobs that cannot run on fewer."""

from argparse import Namespace
from functools import partial
from itertools import accumulate, count, islice, product

import pytest

from everstep.elastic.planning.costs.memory import Fit
from everstep.elastic.protocol.deferral import Deferral, TwoSizes
from everstep.elastic.protocol.interleaving import forward_order
from everstep.ntp.layout.ranges import Range
from everstep.trainer.features.fewer_replicas.batch import BatchPlan, Guests, Replicas
from everstep.trainer.features.fewer_replicas.limits import why_exact_batch, why_not


def dealt(replicas, full_counts):
    return list(replicas.deal(full_counts))


def test_padding_comes_last_in_each_step_and_repeats_a_microbatch_of_it():
    taken = [dealt(Replicas(4, 3, own), [1, 2]) for own in range(3)]
    assert taken == [[0, 1, 4, 5, 8], [2, 2, 6, 9, 10], [3, 3, 7, 11, 11]]


def test_a_skipped_step_discards_a_whole_batch_while_the_others_defer():
    plan = BatchPlan(
        deferral=Deferral(TwoSizes(1, 1)), largest_batch=3, left_out=(Range(1, 2),), steps=3
    )
    replicas = Replicas(3, 2, 0, plan=plan)
    assert dealt(replicas, [1, 1, 1]) == [0, 3, 4, 6, 7]
    assert (replicas.padded_count(1), replicas.skipping.padded_count(1)) == (1, 2)


@pytest.mark.parametrize(("stages", "interleaved"), [(1, 0), (4, 0), (2, 2), (4, 4), (3, 5)])
def test_each_microbatch_counts_once_and_the_schedule_accepts_their_number(stages, interleaved):
    def is_accepted(microbatches):
        return not interleaved or (
            microbatches >= interleaved and not 0 < microbatches % interleaved < stages
        )

    for full, full_count in product(range(2, 9), filter(is_accepted, range(1, 13))):
        for remaining in range(1, full):
            replicas = [
                Replicas(full, remaining, own, stages, interleaved) for own in range(remaining)
            ]
            taken = [dealt(each, [full_count]) for each in replicas]
            own = [
                microbatches[: each.own_count(full_count)]
                for each, microbatches in zip(replicas, taken, strict=True)
            ]
            assert sorted(each for some in own for each in some) == list(range(full * full_count))
            fewest = next(filter(is_accepted, count(max(map(len, own)))))
            assert set(map(len, taken)) == {fewest} == {replicas[0].padded_count(full_count)}


@pytest.mark.parametrize("full_count", [1, 2, 5, 8])
def test_guests_and_whole_replicas_take_each_microbatch_once(full_count):
    """The plan is for 8 microbatches a replica, and a ramp-up begins with fewer."""
    shares = (2, 3), (1, 6)
    worlds = [(None, 3), *((number, size) for number, (size, _) in enumerate(shares))]
    own = []
    for guest, size in worlds:
        replicas = [
            Replicas(6, size, n, plan=BatchPlan(Guests(shares, 48, guest))) for n in range(size)
        ]
        taken = [dealt(each, [full_count]) for each in replicas]
        assert set(map(len, taken)) == {replicas[0].padded_count(full_count)} != {0}
        own += [some[: it.own_count(full_count)] for it, some in zip(replicas, taken, strict=True)]
    assert sorted(each for some in own for each in some) == list(range(6 * full_count))
    assert list(map(len, own[3:])) == [3 * full_count // 8] * 2 + [6 * full_count // 8]


def test_a_larger_group_replaces_padding_also_in_evaluations():
    replicas = Replicas(64, 63, 0, stages=8, interleaved=8, plan=BatchPlan(fit=Fit(group=9)))
    for each in replicas, replicas.evaluating:
        assert (each.padded_count(24), each.interleaving(24).group_for(25)) == (25, 9)
    # The 17 microbatches of a smaller batch need no more memory than that.
    assert (replicas.padded_count(16), replicas.interleaving(16).group_for(17)) == (17, 9)


def test_steps_that_defer_and_catch_up_take_each_microbatch_once_and_in_order():
    """Step 5 belongs to a ramp, and steps 6 and 7 repeat the batches of other plans."""
    deferral = Deferral(TwoSizes(1, 3), ((6, TwoSizes()), (7, TwoSizes(4, 2))))
    full_counts = [2, 4, 4, 4, 4, 4]
    steps = [[] for _ in full_counts]
    for guest, size, own in (None, 2, 0), (None, 2, 1), (0, 1, 0):
        guests, consumed = Guests(((1, 3),), 11, guest), 0
        plan = BatchPlan(guests, deferral=deferral, largest_batch=12, steps=11, last_sample=66)
        replicas = partial(Replicas, 3, size, own, plan=plan)
        taken = iter(dealt(replicas(step=5), full_counts))
        for index, full_count in enumerate(full_counts):
            then = replicas(step=5 + index, consumed=consumed)
            padded = list(islice(taken, then.padded_count(full_count)))
            steps[index] += padded[: then.own_count(full_count)]
            consumed += then.total_count(full_count)
        assert then.evaluating.total_count(4) == 12
    assert list(map(len, steps)) == [6, 12, 8, 15, 11, 14]
    assert [each for step in steps for each in sorted(step)] == list(range(66))


def batches(sizes, steps, first=0, consumed=0):
    """The microbatches in each step of a run whose global batch has 20, of two samples each."""
    run = {"largest_batch": 20, "micro_batch_size": 2, "steps": steps, "last_sample": 40 * steps}
    plan, found = BatchPlan(deferral=Deferral(sizes), **run), []
    for step in range(first, steps):
        found.append(plan.microbatches(20, step, consumed + 2 * sum(found)))
    return found


def test_a_run_ends_on_its_last_sample_and_never_lags_by_much():
    for fewer, more, steps in product(range(1, 11), range(1, 11), (1, 2, 7, 30)):
        found = batches(TwoSizes(fewer, more), steps)
        lags = list(accumulate(20 - size for size in found))
        assert lags[-1] == 0 == min(lags) and max(lags) < fewer + more
        assert 20 - fewer <= min(found) <= max(found) <= 20 + more
        # Only the end of a run needs other sizes, which have dummy microbatches.
        assert set(found[: -fewer - 1]) <= {20 - fewer, 20 + more}


def test_no_step_defers_samples_to_steps_that_are_skipped():
    plan = BatchPlan(
        deferral=Deferral(TwoSizes(1, 1)), largest_batch=9, steps=4, left_out=(Range(3, 9),)
    )
    assert [plan.microbatches(9, *at) for at in enumerate((0, 8, 18, 27))] == [8, 10, 9, 9]


def test_a_run_that_an_earlier_release_left_far_behind_catches_up_less_than_one_batch():
    found = batches(TwoSizes(1, 2), 200, first=107, consumed=107 * 38)
    assert (sum(found), max(found)) == (93 * 20 + 7, 22)


def test_steps_before_a_repeated_one_keep_their_batches_too():
    earlier = Deferral(TwoSizes(2, 2), ((3, TwoSizes(5, 1)), (6, TwoSizes())))
    later = Deferral(TwoSizes(1, 3)).repeating(earlier, 5, 8)
    assert [later.at(step).deferred for step in range(5, 10)] == [0, 0, 2, 2, 1]
    assert Deferral().repeating(earlier, 5, 6).is_exact
    assert Deferral().repeating(earlier, 9, 8).is_exact


def test_flags_that_need_whole_batches_are_named():
    assert why_exact_batch(Namespace(dataloader_type="single", iterations_to_skip=[])) == ""
    assert "--dataloader-type cyclic" in why_exact_batch(Namespace(dataloader_type="cyclic"))
    assert "--phase-transition" in why_exact_batch(Namespace(phase_transition_iterations=[9]))


@pytest.mark.parametrize(("full", "remaining", "most"), [(64, 63, 2), (64, 40, 3), (8, 11, 2)])
def test_a_rank_runs_the_microbatches_of_only_a_few_original_replicas(full, remaining, most):
    for own in range(remaining):
        assert len({n % full for n in dealt(Replicas(full, remaining, own), [32] * 3)}) <= most


USUAL = {
    "dataloader_type": "cyclic",
    "cuda_graph_impl": "transformer_engine",
    "gtp_weight_remat_size": 1,
    "optimizer": "adam",
    "use_distributed_optimizer": True,
    "exp_avg_dtype": "torch.bfloat16",
    "optimizer_cpu_offload": True,
    "optimizer_offload_fraction": 1.0,
    "num_experts": 8,
    "moe_router_load_balancing_type": ["aux_loss", "seq_aux_loss"],
    "overlap_moe_expert_parallel_comm": True,
    "recompute_granularity": "selective",
    "dsa_indexer_loss_coeff": 0.0,
}


def test_usual_jobs_can_shrink():
    assert why_not(Namespace(**USUAL)) == ""
    assert why_not(Namespace(optimizer="muon", use_distributed_optimizer=True)) == ""


@pytest.mark.parametrize(
    ("name", "value", "said"),
    [
        ("dataloader_type", "external", "--dataloader-type external"),
        ("sequence_packing_scheduler", "dp_balanced", "--sequence-packing-scheduler"),
        ("use_torch_fsdp2", True, "--use-torch-fsdp2"),
        ("full_validation", True, "--full-validation"),
        ("expert_gtp_weight_remat_size", 2, "generalized tensor parallelism"),
        ("exp_avg_dtype", "torch.uint8", "--exp-avg-dtype fp8"),
        ("main_params_dtype", "fp16", "--main-params-dtype fp16"),
        ("optimizer_offload_fraction", 0.5, "--optimizer-offload-fraction"),
        ("llm_dp", 2, "MIMO"),
        ("logits_load_directory", "logits", "--logits-load-dir"),
        ("recompute_granularity", "full", "--overlap-moe-expert-parallel-comm"),
        ("moe_router_load_balancing_type", "quantile_balancing", "quantile_balancing"),
        ("moe_router_load_balancing_type", ["aux_loss", "global_aux_loss"], "global_aux_loss"),
    ],
)
def test_the_reason_names_what_is_in_the_way(name, value, said):
    assert said in why_not(Namespace(**USUAL | {name: value}))


@pytest.mark.parametrize(("count", "group", "chunks"), [(5, 0, 1), (8, 4, 3), (7, 4, 2)])
def test_a_pass_has_its_place_in_the_order_of_the_original_replica(count, group, chunks):
    replicas = Replicas(full=3, remaining=2, own=1, stages=2, interleaved=group)
    order = forward_order(count, chunks, 2, group) if group else [(n, 0) for n in range(count)]
    before = [0] * chunks
    for turn, chunk in order:
        assert replicas.passes_before(count, turn, chunk, chunks) == before
        before[chunk] += 1
