"""What each simulated policy does about given failures, and how many spares it gets."""

from dataclasses import replace

import pytest

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.gpu_memory import MemoryProfile
from everstep.elastic.snapshots.pace import Pace
from everstep.trainer.tools.emulator import start_costs
from everstep.trainer.tools.simulation.costs import (
    COMPILING,
    CONTEXT,
    COPY_SECONDS,
    DATA_LOADER,
    FREE,
    HANDOVER_SECONDS,
    HOST_LINK_BYTES,
    HOST_SECONDS,
)
from everstep.trainer.tools.simulation.engine import simulate
from everstep.trainer.tools.simulation.failures import DAY, Failure
from everstep.trainer.tools.simulation.policies import layout_after
from everstep.trainer.tools.simulation.scenario import Policy, Scenario
from everstep.trainer.tools.simulation.spares import Trials
from tests.unit.trainer.tools.simulation.dense_job import job

JOB = Scenario(job(512), days=1, costs=FREE)
NODE_OUT = Failure(1000, 0, 8, 5000)
ONE_KILLED = Failure(1000, 0, 1, 0)
ALL_KILLED = Failure(1000, 0, 0, 0)


def play(policy, *failures, spares=0, interval=None, **costs):
    scenario = replace(JOB, costs=FREE | costs, spares=spares, interval=interval)
    return simulate(scenario, failures, [policy], timeline=True)[policy]


def test_repair_takes_the_node_offline_by_default():
    month = Scenario(job(4096))
    assert {failure.gpus for failure in month.draw(0)} == {0, 8}
    assert {failure.drains for failure in month.draw(0) if failure.gpus} == {True, False}
    assert {failure.gpus for failure in replace(month, live_repairs=True).draw(0)} == {0, 1, 8}


def test_hangs_take_as_long_as_with_the_default_settings():
    assert Scenario(job(8)).all_costs.hang == HealthConfig().progress_floor_seconds


def test_tolerance_saves_a_microbatch_in_most_steps():
    """Five steps that lack 16 of 1,024 samples alternate with four that have 20 more."""
    assert layout_after(JOB, Policy.MEGATRON, range(8)).throughput == pytest.approx(16 / 17)
    assert layout_after(JOB, Policy.TOLERANT, range(8)).throughput == pytest.approx(
        16 / (16 + 4 / 9)
    )


@pytest.mark.parametrize(("spares", "waiting"), [(0, 5000), (8, 0)])
def test_nvrx_waits_for_a_node_unless_it_has_a_spare(spares, waiting):
    seconds = play(Policy.NVRX, NODE_OUT, spares=spares, local_restart=70, restart=500).seconds
    assert (seconds["waiting"], seconds["restart"]) == (waiting, 70)


@pytest.mark.parametrize(("write", "redone"), [(99, 100), (101, 400)])
def test_checkpoint_counts_only_once_it_is_written(write, redone):
    assert play(Policy.RESTART, NODE_OUT, interval=300, write=write).seconds["redone"] == redone


@pytest.mark.parametrize(
    ("policy", "stalls"), [(Policy.DROP, (64, 100)), (Policy.IDEAL_DROP, (14, 4))]
)
def test_stalls_of_dropping_a_replica(policy, stalls):
    seconds = play(policy, NODE_OUT, detect=10, peer_timeout=60, regroup=4, drop_rejoin=100).seconds
    assert (seconds["recovery"], seconds["rejoin"]) == stalls


def test_dropping_stalls_for_the_published_three_minutes_on_98k_gpus():
    result = simulate(Scenario(job(98_304), days=1), [NODE_OUT], [Policy.DROP])[Policy.DROP]
    assert result.seconds["recovery"] == pytest.approx(180)


@pytest.mark.parametrize(("pause", "rejoins_at"), [(9500, 20_000), (10_500, 50_000)])
def test_repaired_node_rejoins_if_it_pays_and_else_with_the_next_recovery(pause, rejoins_at):
    """A failure is expected every 356,000 s, in which one more replica gains 9,900 s."""
    failures = Failure(1000, 0, 8, 19_000), Failure(50_000, 0, 0, 0)
    at, layout = play(Policy.TOLERANT, *failures, in_place=pause).timeline[-1]
    assert (at, layout.throughput) == (rejoins_at, 1)


PAUSES = FREE | {"in_place": 70, "communicator": 10, "cold_rank": 150, "rank_restart": 300}
LOADER = 20
OWN_DATASET = PAUSES | {"warm_loader": LOADER}
COLD = {"warm_up": "imports"}


def pauses(*failures, costs=PAUSES, **fields):
    scenario = replace(JOB, costs=costs, **fields)
    return simulate(scenario, failures, [Policy.MEGATRON])[Policy.MEGATRON].seconds


@pytest.mark.parametrize(
    ("failure", "fields", "seconds"),
    [
        pytest.param(NODE_OUT, {"spares": 8}, 70, id="a warm spare"),
        pytest.param(
            NODE_OUT, {"spares": 8, "costs": OWN_DATASET}, 70 + LOADER, id="the script's data sets"
        ),
        pytest.param(
            NODE_OUT, {"spares": 8, **COLD}, 70 + 150, id="a spare that has only imported"
        ),
        pytest.param(NODE_OUT, {}, 70 - 10 - 0.9 * 10, id="replicas skip a group, and keep one"),
        pytest.param(ONE_KILLED, {}, 70 + 150, id="a killed rank gets a cold process"),
        pytest.param(ALL_KILLED, {"spares": 8}, 300, id="every rank dies"),
    ],
)
def test_pause_of_a_recovery_in_place(failure, fields, seconds):
    assert pauses(failure, **fields)["recovery"] == pytest.approx(seconds)


@pytest.mark.parametrize(("failure", "seconds"), [(ONE_KILLED, 220), (ALL_KILLED, 300)])
@pytest.mark.parametrize(("free", "has_context"), [(0.5, True), (0.01, False)])
def test_standby_has_its_imports_and_a_context_if_that_fits(failure, seconds, free, has_context):
    """It tests the GPU with the same context, so only the rest of `burn_in` is added."""
    memory = MemoryProfile(total=100e9, usable=97e9, outside=(1 - free) * 100e9)
    costs = PAUSES | {"burn_in": 150 * CONTEXT + 1, "imports": 20}
    lost = pauses(failure, costs=costs, shape=JOB.shape.with_megatron(memory=memory))
    assert lost["recovery"] == pytest.approx(1 + seconds - has_context * 150 * CONTEXT)


def test_parts_of_a_cold_start_are_those_that_the_emulator_charges():
    costs = Scenario(job(8)).all_costs
    parts = [share * costs.cold_rank for share in (CONTEXT, DATA_LOADER, COMPILING)]
    assert [costs.warm_loader, costs.communicator, *parts] == pytest.approx(
        [
            start_costs.FIRST_BATCH_SECONDS,
            start_costs.COMMUNICATOR_SECONDS,
            start_costs.BARE_CONTEXT_SECONDS,
            start_costs.DATA_LOADER_SECONDS,
            start_costs.FIRST_STEP_SECONDS,
        ]
    )


TRAINS_ON = job(32).with_megatron(may_train_on=True)
QUICK = FREE | {"in_place": 30, "cold_rank": 150, "rank_restart": 300}


@pytest.mark.parametrize("loader", [0, LOADER])
def test_job_trains_without_a_killed_ranks_replica_until_its_successor_is_warm(loader):
    scenario = replace(JOB, shape=TRAINS_ON, costs=QUICK | {"warm_loader": loader})
    result = simulate(scenario, [ONE_KILLED], [Policy.MEGATRON], timeline=True)[Policy.MEGATRON]
    times, layouts = zip(*result.timeline[1:], strict=True)
    assert times == pytest.approx((1000, 1000 + 150 - loader))
    assert [(layout.gpus, layout.guests) for layout in layouts] == [(24, ()), (32, ())]
    assert (result.seconds["recovery"], result.seconds["rejoin"]) == pytest.approx(
        (30, 30 + loader)
    )


@pytest.mark.parametrize(
    ("fields", "cold_rank"),
    [
        pytest.param({"shape": job(32)}, 150, id="deterministic"),
        pytest.param({"shape": TRAINS_ON.with_megatron(fewest_replicas=4)}, 150, id="fixed size"),
        pytest.param({"shape": TRAINS_ON, **COLD}, 150, id="no warm-up"),
        pytest.param({"shape": TRAINS_ON}, 35, id="too little gain"),
    ],
)
def test_job_waits_for_a_killed_ranks_successor(fields, cold_rank):
    lost = pauses(ONE_KILLED, costs=QUICK | {"cold_rank": cold_rank}, **fields)
    assert (lost["recovery"], lost["rejoin"], lost["degraded"]) == (30 + cold_rank, 0, 0)


JOB_WIDE = FREE | {"in_place": 100, "job_wide": 80}


@pytest.mark.parametrize(
    ("fields", "seconds"),
    [
        pytest.param({}, 20, id="defaults"),
        pytest.param({"deterministic": True}, 100, id="deterministic"),
        pytest.param({"shape": replace(job(512, stages=2), chunks=2)}, 100, id="messages"),
    ],
)
def test_shrunken_job_does_without_the_communicator_of_all_ranks(fields, seconds):
    lost = pauses(NODE_OUT, costs=JOB_WIDE, **fields)
    assert (lost["recovery"], lost["rejoin"]) == (seconds, seconds)


def test_swap_connects_all_ranks_unless_the_job_has_shrunk_before():
    two_nodes, later = NODE_OUT._replace(gpus=16), NODE_OUT._replace(at=20_000)
    assert pauses(later, costs=JOB_WIDE, spares=8)["recovery"] == 100
    assert pauses(two_nodes, later, costs=JOB_WIDE, spares=8)["recovery"] == 20 + 20


def test_data_parallel_group_of_single_gpus_is_as_slow_as_one_of_all_ranks():
    shape = replace(job(16_384), tensor=1, replicas=16_384, global_batch_size=16_384)
    costs = FREE | {"in_place": 100, "job_wide": 80}
    lost = pauses(NODE_OUT, costs=costs, shape=shape.with_megatron(guests=None))
    assert lost["recovery"] == pytest.approx(100, abs=0.1)


@pytest.mark.parametrize("in_place", [True, False])
@pytest.mark.parametrize(("gpus", "stages"), [(16, 1), (512, 8), (131_072, 8)])
def test_one_killed_rank_costs_no_more_than_all(gpus, stages, in_place):
    fields = {"shape": job(gpus, stages), "costs": {"fallback": 0, "stuck_rank": 0}}
    one, every = (pauses(it, in_place=in_place, **fields) for it in (ONE_KILLED, ALL_KILLED))
    assert one["recovery"] <= every["recovery"]


@pytest.mark.parametrize(("replicas_together", "each"), [(1, 2), (8, 25)])
def test_every_restart_waits_for_the_stages_to_compile_in_turn(replicas_together, each):
    flat, deep = (
        Scenario(job(512, n).with_megatron(replicas_together=replicas_together)) for n in (1, 8)
    )
    for name in "restart", "local_restart", "rank_restart":
        assert getattr(deep.all_costs, name) - getattr(flat.all_costs, name) == 7 * each


def test_given_restart_includes_the_stages_and_scales_the_read_ahead():
    usual = Scenario(job(512, stages=8)).all_costs
    double = Scenario(job(512, stages=8), costs={"restart": 2 * usual.restart}).all_costs
    assert (double.restart, double.later_stages) == (2 * (287 + 14), 2 * 14)
    assert double.read_ahead == 2 * usual.read_ahead == usual.restart - usual.local_restart


@pytest.mark.parametrize(
    ("failure", "fields", "seconds"),
    [
        pytest.param(ONE_KILLED, {}, 300 - 100, id="one cold rank compiles alone"),
        pytest.param(ALL_KILLED, {}, 300, id="all ranks compile in turn"),
        pytest.param(ALL_KILLED, {"warm_up": "script"}, 300, id="only a start warms them up"),
    ],
)
def test_pause_with_stages_that_compile_slowly(failure, fields, seconds):
    costs = PAUSES | {"later_stages": 100, "script_rerun": 20}
    assert pauses(failure, costs=costs, **fields)["recovery"] == seconds


def test_stages_of_a_guest_compile_in_turn():
    def pause(later_stages):
        costs = PAUSES | {"later_stages": later_stages}
        return pauses(Failure(1000, 0, 1, DAY), costs=costs, shape=job(32, stages=2))["recovery"]

    assert pause(100) - pause(0) == pytest.approx(100)


@pytest.mark.parametrize("policy", [Policy.NVRX, Policy.IDEAL_DROP])
@pytest.mark.parametrize(("restart", "shared_save"), [(10**5, 1), (432, 0.5), (0, 0)])
def test_local_checkpoints_also_need_saves_to_shared_storage(policy, restart, shared_save):
    """One that replaces a local save slows the day's restart with a probability of 100 / 86,400."""
    costs = FREE | {"save": 1, "restart": restart, "local_restart": 0}
    scenario = replace(JOB, costs=costs, interval=100, job_interval=1000)
    saves = simulate(scenario, [ALL_KILLED], [policy])[policy].seconds["saves"]
    assert saves == pytest.approx(DAY / 101 + shared_save * DAY / 1010, abs=3)


def test_nvrx_saves_as_often_as_everstep_even_without_failures():
    scenario = replace(JOB, days=365, costs=FREE | {"save": 1})
    ours, theirs = simulate(scenario, [], [Policy.MEGATRON, Policy.NVRX]).values()
    assert theirs.seconds["saves"] == ours.seconds["saves"] > 0


@pytest.mark.parametrize("planner", [True, False])
@pytest.mark.parametrize(("spares", "count"), [(0, 2), (8, 1)])
def test_drain_pauses_the_job_again_unless_it_left_the_node_for_free(spares, count, planner):
    fields = {"shape": job(32), "spares": spares, "planner": planner}
    seconds = pauses(NODE_OUT._replace(drains=True), costs=FREE | {"in_place": 70}, **fields)
    assert seconds["recovery"] == 70 * count
    assert seconds["degraded"] == pytest.approx(0 if spares else (5000 - 140) * (1 - 16 / 22))


def test_attempts_that_fall_back_lengthen_the_mean_pause():
    """An attempt takes 45 s on average, and 0.9 % of the recoveries make none."""
    costs = FREE | {"in_place": 30, "rank_restart": 200, "fallback": 0.05, "failed_attempt": 130}
    assert pauses(NODE_OUT, spares=8, costs=costs)["recovery"] == pytest.approx(46.4, abs=0.2)


@pytest.mark.parametrize(
    ("warm_up", "later", "seconds"),
    [("imports", 0, 210), ("model", 150 * (1 - CONTEXT), 60)],
)
def test_repaired_node_warms_up_before_it_joins(warm_up, later, seconds):
    scenario = replace(JOB, costs=PAUSES, warm_up=warm_up)
    result = simulate(scenario, [NODE_OUT], [Policy.MEGATRON], timeline=True)[Policy.MEGATRON]
    assert result.timeline[-1][0] == pytest.approx(6000 + later)
    assert result.seconds["rejoin"] == pytest.approx(seconds)


def test_idle_node_of_a_dropped_replica_stays_warm_until_all_ranks_restart():
    shape = job(512, stages=2).with_megatron(guests=GuestRules(()))
    first, bug, second = Failure(1000, 0, 8, DAY), Failure(3000, 0, 0, 0), Failure(5000, 16, 8, DAY)

    def pause_after(*earlier):
        both = pauses(*earlier, second, shape=shape, costs=OWN_DATASET)["recovery"]
        return both - pauses(*earlier, shape=shape, costs=OWN_DATASET)["recovery"]

    assert (pause_after(first), pause_after(first, bug)) == pytest.approx((60, 60 + LOADER))


@pytest.mark.parametrize(("limit", "every"), [(None, 1), ("auto", 10), (0.001, 20)])
def test_rarer_snapshots_slow_steps_less_but_a_failure_repeats_more(limit, every):
    costs = FREE | {"step": 10, "megatron_ratio": 1.02}
    seconds = pauses(NODE_OUT, costs=costs, spares=8, snapshot_limit=limit)
    snapshot = 0.2 - HOST_SECONDS
    added = 10 * seconds["overhead"] / seconds["training"]
    assert added == pytest.approx(HOST_SECONDS + snapshot / every)
    assert seconds["recovery"] == pytest.approx(5 * (every + 1) + snapshot * (20 - 20 / every))


@pytest.mark.parametrize(
    ("failure", "shard_bytes", "repeated"),
    [
        (ONE_KILLED, 50e6, HANDOVER_SECONDS),
        (NODE_OUT._replace(drains=True), 50e6, HANDOVER_SECONDS),
        (NODE_OUT, 50e6, 45),
        (ONE_KILLED, 100e6, 55),
    ],
    ids=["a rank", "a GPU", "a node", "too large to be cheap"],
)
def test_local_copies_cost_every_step_and_help_unless_a_host_is_lost(
    monkeypatch, failure, shard_bytes, repeated
):
    monkeypatch.setattr(
        "everstep.trainer.tools.simulation.scenario.snapshot_bytes", lambda _: shard_bytes
    )
    seconds = pauses(failure, costs=FREE | {"step": 10, "megatron_ratio": 1.02}, spares=8)
    local = COPY_SECONDS + shard_bytes / HOST_LINK_BYTES if shard_bytes == 50e6 else 0.0
    backup = 0.2 - HOST_SECONDS - local
    # Ranks that measure only a cheap copy back up more often.
    every = 8 if local else 10
    added = 10 * seconds["overhead"] / seconds["training"]
    assert added == pytest.approx(HOST_SECONDS + local + backup / every)
    assert seconds["recovery"] == pytest.approx(repeated + (20 - 20 / every) * backup)


@pytest.mark.parametrize("limit", ["auto", 0.001, None])
@pytest.mark.parametrize("gpus", [512, 4096, 16_384])
def test_backups_among_cheap_copies_have_the_pace_that_ranks_choose(monkeypatch, gpus, limit):
    monkeypatch.setattr("everstep.trainer.tools.simulation.scenario.snapshot_bytes", lambda _: 50e6)
    scenario = Scenario(job(gpus), costs={"step": 10}, snapshot_limit=limit)
    pace = Pace(limit, between_failures=scenario.between_failures)
    pace.adopt(scenario.local_copy_cost, step_seconds=10)
    assert scenario.snapshot_interval == pace.planned


@pytest.mark.parametrize(("spares", "speed"), [(8, 1), (0, 16 / 17 / 1.25)])
def test_job_lacks_its_cuda_graphs_only_while_it_is_shrunken(spares, speed):
    shape = JOB.shape.with_megatron(cuda_graphs="local")
    seconds = pauses(NODE_OUT, costs=FREE | {"eager_ratio": 1.25}, spares=spares, shape=shape)
    assert seconds["degraded"] == pytest.approx(5000 * (1 - speed))


def test_torchrun_is_requeued_at_full_size_from_the_scripts_last_checkpoint():
    failure, costs = Failure(4000, 0, 8, 5000), {"restart": 300, "requeue": 100}
    seconds = play(
        Policy.TORCHRUN, failure, spares=8, interval=1800, torchrun_timeout=600, **costs
    ).seconds
    assert (seconds["restart"], seconds["redone"]) == (60 + 400, 4000 - 2 * 1800)
    assert play(Policy.TORCHRUN, failure, **costs).seconds["waiting"] == 5000


def test_job_that_rules_out_a_recovery_in_place_restarts_all_ranks():
    scenario = replace(JOB, in_place=False, spares=8, costs=FREE | {"rank_restart": 200})
    result = simulate(scenario, [NODE_OUT], [Policy.MEGATRON])[Policy.MEGATRON]
    assert result.seconds["recovery"] == 200


def test_refused_node_rejoins_together_with_the_next_one():
    failures = Failure(1000, 0, 8, 39_000), Failure(1000, 8, 8, 49_000)
    result = play(Policy.TOLERANT, *failures, in_place=20_000)
    assert [at for at, _ in result.timeline] == [0, 1000, 50_000]


@pytest.mark.parametrize("planner", [True, False])
@pytest.mark.parametrize("policy", [Policy.MEGATRON, Policy.NVRX])
def test_ranks_that_need_one_rack_can_use_only_its_own_idle_hosts(policy, planner):
    shape = job(256).with_megatron(replicas_together=8, neighbors=64)
    racks = Scenario(shape, domain=72, hosts=18, node=4, planner=planner)
    assert racks.gpus == 4 * 72
    assert layout_after(racks, policy, [*range(8), *range(72, 80)]).throughput == 1
    assert layout_after(racks, policy, range(12)).throughput < 1


@pytest.mark.parametrize("planner", [True, False])
def test_neighbors_that_exceed_a_domain_can_use_any_spare_node(planner):
    shape = job(256).with_megatron(replicas_together=8, neighbors=64)
    nodes = Scenario(shape, spares=8, planner=planner)
    assert layout_after(nodes, Policy.MEGATRON, range(8)).throughput == 1


def test_no_other_number_of_spares_is_clearly_better_than_the_best():
    scenario = Scenario(job(2048, stages=4), planner=False)
    trials = Trials(scenario, range(4), "", lambda _, seeds: seeds)
    for policy in Policy:
        trained = [
            sum(run.seconds["training"] for run in trials.runs(policy, n)) for n in range(20)
        ]
        paid = [
            100 * seconds / (4 * 30 * DAY) * 256 / (256 + n) for n, seconds in enumerate(trained)
        ]
        assert paid[trials.best_spares(policy)] > max(paid) - 0.1
