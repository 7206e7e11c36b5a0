"""What the failure policy takes for an outage, and what a user sees of its decisions.

The transcripts have whole recoveries for each row of its table.
"""

import asyncio
import re
from dataclasses import replace

import pytest
from megatron_stage import LIMITS, MegatronStage, shape_of
from msgspec import structs
from rich.console import Console

from everstep.elastic.controller.policy.evidence import outage_in
from everstep.elastic.controller.state.saves import NO_SAVES
from everstep.elastic.launch.stored_status import stored_status
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.planning.protection import Obstacles
from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import StartEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import GpusBlamedEntry
from everstep.elastic.protocol.keys import decode, encode, key_of
from everstep.elastic.protocol.messages import (
    Anomaly,
    ConnectionLost,
    Fence,
    SaveRequested,
    ScriptRaised,
    SnapshotInterval,
)
from everstep.elastic.run_files.attention import attention_for
from everstep.elastic.run_files.job_stats import Condition, JobStats
from everstep.elastic.run_files.status import job_status
from everstep.elastic.store.memory import MemoryStore
from everstep.health.error_causes import ErrorCause, cause_in
from everstep.health.events import DeviceId
from everstep.trainer.views.status import render

ALL = range(6)


@pytest.mark.parametrize(
    ("text", "at_start", "later"),
    [
        ("OSError: [Errno 116] Stale file handle: 'a.bin'", "storage", "storage"),
        ("RuntimeError: DataLoader worker is killed by signal: Bus error.", "storage", "storage"),
        ("botocore.exceptions.EndpointConnectionError: Could not connect", "storage", "storage"),
        ("exit code 1: ncclRemoteError: A call failed", "connection", "connection"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'a.idx'", None, "storage"),
        ("AssertionError: One or both of the .idx and .bin files cannot be found", None, "storage"),
        ("OSError: lama is not a local folder", None, "storage"),
        ("OSError: [Errno 36] File name too long", None, None),
        ("KeyError: 'labels'", None, None),
        ("IsADirectoryError: [Errno 21] Is a directory: 'out'", None, None),
    ],
)
def test_an_error_is_an_outage_if_waiting_may_cure_it(text, at_start, later):
    cause = cause_in(text)
    assert (outage_in(cause, has_run=False), outage_in(cause, has_run=True)) == (at_start, later)


def training(*args, **kwargs):
    stage = MegatronStage(*args, **kwargs)
    stage.commit(4)
    return stage


def shown(stage):
    """The status as text, and the metrics by name and labels, from the job's journal."""
    stats, metrics = JobStats(), JobMetrics("1.0")
    for entry in StartEntry(loop="megatron", obstacles={}), *stage.effects:
        if isinstance(entry, JournalEntry):
            stats.add(entry)
            metrics.add(entry)
    console = Console(width=900, record=True)
    console.print(render(job_status(stats, stage.now), verbose=True))
    samples = (sample for family in metrics.collect(stage.now) for sample in family.samples)
    return console.export_text(), {(it.name, *it.labels.values()): it.value for it in samples}


def status_from_store(stage):
    async def read():
        store = MemoryStore()
        for key, message in stage._stored.items():
            await store.put(key, encode(message))
        return await stored_status(store, "job", stage.now, Obstacles())

    return asyncio.run(read())


def test_status_and_metrics_show_an_error_that_the_job_waits_out():
    stage = training()
    for _ in range(2):
        stage.raises(5, *ALL, error="OSError: it is away")
    text, metrics = shown(stage)
    assert "it is away" in text and "keeps trying for 30 s" in text
    assert metrics["everstep_retrying",] == 1
    assert "it is away" in status_from_store(stage).repeated_failure


def test_status_and_metrics_ask_for_a_report_of_a_feature_that_a_bug_has_cost():
    stage = training()
    for _ in range(2):
        raised = stage.plan.generation, stage.ranks[0], 5, "it raised", ""
        stage.report(0, ScriptRaised(*raised, bug_in="snapshots"))
        stage.answer()
    stage.run()
    stage.commit(5)
    assert shown(stage)[1]["everstep_features_lost", "snapshots"] == 1
    status = structs.replace(status_from_store(stage), condition=Condition.STEPPING)
    assert "without snapshots, probably because of a bug" in attention_for(status, 0.0).advice


def test_the_level_of_protection_follows_a_ban_of_fewer_replicas_and_its_end():
    stage = training()
    lost = stage.kill(DeviceId(1, 0))
    stage.answer()
    for _ in range(2):
        stage.raises(5, *range(4), error="AssertionError: the world size is 4")
    text, metrics = shown(stage)
    assert "a lost GPU needs a spare" in text and "layouts with fewer replicas" in text
    assert metrics["everstep_bans", "fewer_replicas"] == 1
    assert ("everstep_protection_level", "snapshots") in metrics
    assert status_from_store(stage).protection.level == "snapshots"
    stage.replace(lost)
    stage.run()
    stage.commit(9)
    stage.wait(24 * 3600.0)
    assert ("everstep_protection_level", "reduced_tp") in shown(stage)[1]


def after_blame(shape, successors):
    """Return a job in a run whose earlier allocation has blamed the GPUs of node 1."""
    blame = GpusBlamedEntry(anomaly="", seen_at=0.0, gpus=("node1/0", "node1/1"), is_on_trial=False)
    return training(shape, successors=successors, journaled=Journaled([blame]))


@pytest.mark.parametrize("successors", [False, True])
def test_job_has_no_guest_while_it_needs_a_suspect(successors):
    guests = GuestRules((1, 2), always=True)
    stage = after_blame(shape_of(fewest_replicas=2, guests=guests), successors)
    stage.kill(DeviceId(2, 0))
    stage.answer()
    stage.run()
    assert len(stage.ranks) == 4 and not stage.plan.guests and not stage.sent(Fence)
    assert DeviceId(2, 1) in {rank.device for rank in stage.ranks}


@pytest.mark.parametrize("successors", [False, True])
def test_suspects_that_the_job_needs_train_on_and_a_metric_names_them(successors):
    stage = after_blame(shape_of(fewest_replicas=3), successors)
    stage.wait()
    assert len(stage.ranks) == 6 and not stage.sent(Fence)
    text, metrics = shown(stage)
    assert metrics["everstep_suspect_gpus_in_use", "node1/0, node1/1"] == 2 and "in use" in text


@pytest.mark.parametrize("restarts", [0, 2])
def test_a_job_without_any_state_starts_over_as_often_as_torchrun_would(restarts):
    limits = LIMITS.model_copy(update={"max_restarts": restarts})
    stage = MegatronStage(checkpoints=NO_SAVES, limits=limits)
    stage.report(0, SnapshotInterval(1, stage.ranks[0], 0, 1.0, "no memory"))
    for attempt in range(restarts + 1):
        assert stage.finish is None and stage.plan.resume_step == 0
        stage.run()
        stage.commit(50)
        stage.memory.clear()
        stage.replace(stage.kill(stage.devices[attempt], starting=True))
        stage.answer()
    assert "has no --save" in stage.finish.reason


def test_errors_while_starting_are_not_compared_across_a_long_run():
    stage = training()
    for step in 500, 900:
        stage.raises(0, *ALL)
        stage.run()
        stage.commit(step)
    assert not stage.plan.megatron.saves_first
    assert len(stage.sent(FailureRecord)[-1].attempts) == 1


def test_a_job_that_does_not_fail_stores_no_record_and_any_record_can_be_read():
    stage = training()
    stage.wait()
    assert not stage.sent(FailureRecord)
    for _ in range(2):
        stage.raises(5, 2)
    record = stage.sent(FailureRecord)[-1]
    assert record.bans and decode("job", key_of("job", record), encode(record)) == record


def test_an_outage_that_was_overcome_leaves_the_next_one_all_its_time():
    stage = training(limits=LIMITS.model_copy(update={"max_fruitless_recoveries": 2}))
    for step in 5, 12:
        began_at = stage.now
        while stage.now < began_at + 25:
            stage.raises(step, *ALL, error="OSError")
            assert not stage.plan.megatron.saves_first
        stage.run()
        stage.commit(step + 6)


def test_outages_are_not_confused_because_both_lead_back_to_one_checkpoint():
    stage = training()
    stage.finalize(4)
    stage.report(0, SnapshotInterval(1, stage.ranks[0], 0, 1.0, "no memory"))
    for step in 50, 80:
        stage.commit(step - 1)
        stage.memory.clear()
        for failing in step, 0, 0:
            stage.raises(failing, *ALL, error="OSError")
        assert stage.finish is None
        stage.run()
        stage.now += 600


def test_a_node_that_always_loses_the_first_connection_is_left_out():
    stage = training(spares=2)
    for _ in range(3):
        stage.report(1, ConnectionLost(stage.plan.generation, stage.ranks[2], "ncclSystemError"))
        stage.wait(LIMITS.corroboration_seconds)
        stage.answer_and_retry()
    assert {rank.device.node for rank in stage.ranks} == {0, 2, 3}


def test_reruns_do_not_count_toward_the_limit_of_recoveries():
    stage = training(limits=LIMITS.model_copy(update={"max_recoveries": 2}))
    found = AnomalyKind.NAN, Diagnosis.TRANSIENT, Remedy.REDO, (), "", 0.0, 0.0, 0, True
    for step in 20, 40, 60:
        stage.commit(step - 1)
        stage.report(0, Anomaly(stage.plan.generation, stage.ranks[0], step, 0, *found))
        stage.answer()
        stage.run()
    assert stage.plan.generation == 4
    assert not stage.sent(SaveRequested)
    assert not stage.sent(FailureRecord)[-1].attempts


@pytest.mark.parametrize(
    ("cause", "kind"), [(ErrorCause.STORAGE, "storage"), (ErrorCause.SCRIPT, "exception")]
)
def test_the_ranks_classification_counts_and_not_its_text(cause, kind):
    stage = training()
    stage.report(0, ScriptRaised(1, stage.ranks[0], 5, "KeyError: 'ncclSystemError'", "", cause))
    stage.answer_and_retry()
    assert stage.entries("attempt_failed")[-1]["kind"] == kind


def test_a_ranks_refusal_halts_the_job_at_once():
    stage = MegatronStage(runs=False)
    stage.report(0, ScriptRaised(1, stage.ranks[0], 0, "use RANK", "", ErrorCause.REFUSAL))
    stage.answer()
    assert stage.entries("halt")[-1]["reason"] == "use RANK"


def after_lost_connections(count, text, cause=ErrorCause.CONNECTION, *, is_new_run=True):
    shape = shape_of()
    shape = replace(shape, megatron=replace(shape.megatron, is_new_run=is_new_run))
    stage = MegatronStage(shape, runs=False)
    for _ in range(count):
        stage.report(0, ConnectionLost(stage.plan.generation, stage.ranks[0], text, cause))
        stage.wait(LIMITS.corroboration_seconds)
        stage.answer_and_retry()
    return stage


@pytest.mark.parametrize(
    ("text", "peer"),
    [
        ("Gloo connectFullMesh failed: Connection refused, remote=[127.0.1.1]:4021", "127.0.1.1"),
        ("Gloo connectFullMesh failed: timed out, remote=[fd00::12]:4021", "fd00::12"),
        ("socketStartConnect: Connect to 10.2.0.7<40211> failed : No route to host", "10.2.0.7"),
        ("timed out after 60000ms while trying to connect to (10.1.0.7, 29500).", "10.1.0.7"),
        ("Cannot reach the rendezvous store at fd00::12:4021: timed out", "fd00::12"),
        ("Gloo connectFullMesh failed", "the others"),
    ],
)
def test_a_new_run_whose_ranks_cannot_connect_names_both_addresses(text, peer):
    error = after_lost_connections(2, text).finish.relaunch.error
    assert re.search(rf"node0 \(\S+\) cannot connect to {peer}, so set cluster.network", error)
    assert after_lost_connections(2, text, is_new_run=False).finish is None


@pytest.mark.parametrize("why", ["No route to host", "Network is unreachable", "timed out"])
def test_gloos_errors_of_connecting_blame_neither_storage_nor_the_script(why):
    text = f"RuntimeError: Gloo connectFullMesh failed with SO_ERROR: {why}, remote=[10.1.0.7]:80"
    assert cause_in(text) is ErrorCause.CONNECTION


@pytest.mark.parametrize("is_new_run", [True, False])
def test_only_a_run_that_has_trained_tries_without_some_nodes(is_new_run):
    stage = after_lost_connections(5, "Connection closed by peer", is_new_run=is_new_run)
    assert bool(stage.sent(FailureRecord)[-1].bans) != is_new_run


@pytest.mark.parametrize("cause", [ErrorCause.NCCL, ErrorCause.CONNECTION])
@pytest.mark.parametrize("is_new_run", [True, False])
def test_a_new_run_gives_up_on_errors_of_nccl_but_waits_out_others(cause, is_new_run):
    stage = after_lost_connections(2, "/dev/shm", cause, is_new_run=is_new_run)
    gives_up = stage.finish is not None and "/dev/shm" in stage.finish.relaunch.error
    assert gives_up == (is_new_run and cause is ErrorCause.NCCL)
