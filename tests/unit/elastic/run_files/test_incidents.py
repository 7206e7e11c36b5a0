"""What the status tells somebody on call about each kind of incident."""

import json
from itertools import permutations

import pytest
from journals import typed
from msgspec.structs import replace
from typer.testing import CliRunner

from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.not_started import note_not_started
from everstep.elastic.run_files.status import job_status
from everstep.trainer.cli.main import app
from everstep.trainer.views.event_text import Narrator
from everstep.trainer.views.status_rows import status_rows


def event(name, at, **fields):
    return typed({"event": name, "at": float(at), **fields})


def plan(at, generation, action="CONTINUE", replicas=2, resume_step=8):
    slots = {f"replica {n} slot 0": f"node{n}/0#1" if n < replicas else None for n in range(2)}
    layout = {"slots": slots, "degrees": [[1]] * replicas, "throughput": replicas / 2}
    state = {"resume_step": resume_step, "redone": generation > 1, "snapshot_copies": 1}
    return [
        event("plan", at, generation=generation, action=action, **layout, **state),
        event("phase_done", at + 9, generation=generation, phase="resume", done_at=at + 9.0),
        event("running", at + 9, generation=generation),
    ]


def recovered(at, generation, *layout):
    return [*plan(at, generation, *layout), event("resumed", at + 20, generation=generation)]


def failure(at, device, kind="process_exit", evidence="killed", **fields):
    who = {"id": device, "device": device, "member": f"{device}#1", "host": f"dgx{device[4]}"}
    when = {"detected_at": float(at), "at_step": 9, "generation": 1, "placed": True}
    return event(
        "failure", at, kind=kind, severity="fatal", evidence=evidence, **who | when | fields
    )


def raised(at, generation, kind, error):
    """The journal has an exception's traceback only the first time."""
    fields = {"generation": generation, "step": 9, "member": "node1/0#1", "error": error}
    return [
        *[event("script_error", at, **fields)] * (generation == 1),
        event("quiesce", at),
        event("attempt_failed", at + 1, kind=kind, detected_at=float(at), **fields),
    ]


START = event("start", 0, job="gpt", loop="megatron", workers=2, obstacles={})
READY = [event("workers_ready", 1, node=n, ready=[f"node{n}/0#1"], host=f"dgx{n}") for n in (0, 1)]
BEGUN = [START, *READY, *plan(2, 1, resume_step=0)]
XID = failure(100, "node1/0", "xid", "XID 79", gpu="GPU-1")
WHERE = "1970-01-01 00:01:40 UTC, host dgx1, iteration 10:"


def shown(*entries, after=1.0):
    stats = JobStats()
    for entry in entries:
        stats.add(entry)
    now = stats.last_at + after
    rows = dict(status_rows(job_status(stats, now), now))
    assert list(rows)[:2] == ["training", "action"]
    return rows


def test_a_lost_gpu_needs_a_repair_and_the_last_replica_promises_nothing():
    rows = shown(*BEGUN, XID, *recovered(102, 2, "DROP_REPLICA", 1))
    assert rows["training"].startswith("Yes, with GPUs missing")
    assert rows["action"].startswith("Needed soon. Reset or replace GPU node1/0 on host dgx1")
    assert rows["incident"] == (
        "1970-01-01 00:01:40 UTC, host dgx1, GPU-1, iteration 10: node1/0 failed: XID 79. The job "
        "continued with fewer replicas. Training resumed after 11 s, and repeated 2 iterations."
    )
    assert "Another lost GPU would stop training" in rows["protection"]
    assert rows["checkpoint"] == "none saved by this run"


@pytest.mark.parametrize("same_as", [[], ["node1/1"]])
def test_incident_names_the_rank_that_took_its_neighbor_along(same_as):
    xid = {"id": "xid", "member": None, "signals": ["XID 137"], "same_as": same_as}
    entries = [
        failure(100, "node1/0"),
        failure(100, "node1/1", evidence="Invalid access of peer GPU memory over nvlink"),
        failure(100, "node1/1", "xid", "XID 137", **xid),
    ]
    for order in permutations(replace(it, severity="transient") for it in entries):
        rows = shown(*BEGUN, *order, *recovered(102, 2))
        assert "node1/0 failed: killed" in rows["incident"]
        assert "earlier" not in rows


@pytest.mark.parametrize("kind", ["process_exit", "xid", "node_lost", "sdc"])
def test_an_injected_fault_is_named_and_needs_healing_instead_of_a_repair(kind):
    entries = *BEGUN, failure(100, "node1/0", kind, fault=7), *recovered(102, 2, "DROP_REPLICA", 1)
    rows = shown(*entries)
    assert "injected fault 7" in rows["incident"] and "injected fault 7" in rows["lost GPU"]
    assert rows["action"] == (
        "Needed soon. An injected fault has taken GPU node1/0 on host dgx1. End it with "
        "`everstep inject RUN_DIR heal`. Leave the job running."
    )
    healed = replace(READY[1], at=130.0, ready=["node1/0#2"]), *recovered(131, 3)
    assert shown(*entries, *healed)["action"] == "None needed. The job has recovered by itself."
    assert shown(*entries, event("finish", 130, outcome="completed"))["action"] == "None needed."


@pytest.mark.parametrize("order", [1, -1])
def test_an_injected_fault_does_not_hide_a_real_one(order):
    failures = [failure(100, "node0/1", fault=7), XID][::order]
    rows = shown(*BEGUN, *failures, *recovered(102, 2, "DROP_REPLICA", 1))
    assert "injected" not in rows["incident"]
    assert "Reset or replace GPU node1/0" in rows["action"]


def test_a_degraded_gpu_with_an_injected_fault_is_to_be_healed_first():
    fired = event("fault_injected", 19, fault=7, member="node1/0#1")
    entries = *BEGUN, fired, replace(READY[1], at=20.0, degraded=["node1/0"])
    assert shown(*BEGUN, fired)["action"] == "None needed."
    assert "injected into GPU node1/0" in shown(*entries)["action"]
    assert "inject" not in shown(*entries, event("fault_healed", 30, fault=7))["action"]
    real = failure(30, "node1/0", "thermal", member=None, placed=False)
    assert "inject" not in shown(*entries, real)["action"]


def test_a_gpu_that_takes_its_node_is_the_only_one_to_inspect():
    entries = [failure(100, f"node1/{n}", "xid", "XID 79", first_gpu="node1/1") for n in (0, 1)]
    entries = [replace(entry, device="node1", gpu="GPU-1") for entry in entries]
    rows = shown(*BEGUN, *entries, *recovered(102, 2, "DROP_REPLICA", 1))
    assert "GPU-1, iteration 10: node1 failed: XID 79. The job" in rows["incident"]
    assert "GPU node1/1 on host dgx1 inspected, and reboot its node" in rows["action"]
    assert "node1/0" not in rows["action"]


def test_hardware_is_the_cause_even_if_a_thousand_peers_report_first():
    peers = [failure(100, f"node0/{index}", evidence="NCCL error") for index in range(1000)]
    rows = shown(*BEGUN, *peers, XID)
    assert "node1/0 failed: XID 79. It also hit node0/1 on host dgx0" in rows["incident"]
    assert "and 997 more" in rows["incident"] and "earlier" not in rows


def test_a_warning_and_the_exit_that_follows_are_one_incident():
    warning = failure(99, "node1/0", "ecc", "ECC errors", id="ecc", member=None, placed=False)
    assert "was not interrupted" in shown(*BEGUN, warning)["incident"]
    rows = shown(*BEGUN, warning, failure(100, "node1/0", same_as=["ecc"]), *recovered(102, 2))
    assert "ECC errors. The job restarted" in rows["incident"] and "earlier" not in rows


def test_a_gpu_with_hardware_warnings_needs_an_inspection_until_they_end():
    warned = replace(READY[1], at=20.0, degraded=["node1/0"])
    action = shown(*BEGUN, warned)["action"]
    assert action.startswith("Needed soon. Have GPU node1/0 on host dgx1 inspected")
    assert shown(*BEGUN, warned, replace(READY[1], at=30.0))["action"] == "None needed."


def test_a_burst_of_warnings_does_not_displace_the_failure():
    burst = [failure(101, f"node0/{n}", "nvlink", member=None, placed=False) for n in range(72)]
    rows = shown(*BEGUN, XID, *burst)
    assert "and 68 more" in rows["incident"] and "XID 79" in rows["earlier"]


def test_the_iteration_is_the_workers_own_if_the_controller_lags():
    rows = shown(*BEGUN, failure(100, "node1/0", worker_step=11), *recovered(102, 2))
    assert "iteration 12:" in rows["incident"] and "repeated 4 iterations" in rows["incident"]


def test_a_lost_node_is_told_once_and_is_urgent_if_the_job_waits():
    lost = [failure(100, f"node1/{n}", "node_lost", "no lease", placed=n > 0) for n in range(8)]
    waits = event("quiesce", 100), event("waiting_for_devices", 101, seconds=600.0)
    rows = shown(*BEGUN, *lost, *waits)
    assert rows["training"].startswith("No, waiting for GPUs since")
    assert rows["action"].startswith("Needed now. Bring back or replace node1 on host dgx1. ")
    headline = f"{WHERE[:-1]} or later: node1 was lost with all its GPUs: no lease."
    assert rows["incident"] == f"{headline} The job had to wait for GPUs." and "earlier" not in rows
    assert [*filter(None, map(Narrator().tell, lost))] == [headline]


def test_a_drained_node_is_named_while_the_job_lacks_it():
    rows = shown(*BEGUN, *recovered(102, 2, "DROP_REPLICA", 1), event("drained", 130, node=1))
    assert rows["action"].startswith("Needed soon. Bring back or replace node1 on host dgx1")


def test_a_restarted_command_without_hooks_is_not_said_to_have_resumed():
    start = replace(START, obstacles={"hooks": "it has its own loop"})
    rows = shown(start, *BEGUN[1:], failure(100, "node1/0"), *plan(102, 2))
    assert rows["incident"].endswith("The command started again after 11 s.")


def test_a_hang_that_is_over_needs_no_action():
    hang = event("hang", 100, cause="stuck", devices=["node1/0"], step=9, reason="rank 1 is stuck")
    back = event("workers_ready", 101, node=1, ready=["node1/0#2"], host="dgx1")
    rows = shown(*BEGUN, hang, failure(100, "node1/0", "hang"), back, *recovered(102, 2))
    assert rows["action"].startswith("None needed") and "earlier" not in rows
    assert rows["incident"].startswith(f"{WHERE} training hung: rank 1 is stuck. The job restarted")
    assert "after 11 s plus the time to detect the hang" in rows["incident"]


def test_the_console_gives_a_hang_one_time_and_one_diagnosis():
    entries = (
        event("hang", 100, cause="stuck", devices=["node1/0"], step=9, reason="rank 1 is stuck"),
        event("stalled", 103, reason="node0/0 has waited for 31 s; rank 1 is stuck"),
        failure(103, "node1/0", "hang", "rank 1 is stuck"),
    )
    output = "\n".join(map(Narrator().tell, entries))
    assert output.count("UTC") == output.count("is stuck") == output.count("31 s") == 1


def test_a_halted_job_names_its_broken_gpu_once_whatever_has_halted_it():
    error = [*recovered(102, 2, "DROP_REPLICA", 1), *raised(130, 2, "exception", "KeyError")]
    for later in ([], error):
        action = shown(*BEGUN, XID, *later, event("finish", 140, outcome="halted"))["action"]
        assert action.count("Reset or replace GPU node1/0") == 1
        assert ("Fix the error" in action) == bool(later)


def failing_twice(kind, error):
    return [*BEGUN, *raised(100, 1, kind, error), *recovered(102, 2), *raised(130, 2, kind, error)]


def test_a_script_error_that_halts_asks_for_a_fix_and_blames_no_gpu():
    rows = shown(*failing_twice("exception", "KeyError"), event("finish", 140, outcome="halted"))
    assert rows["training"].startswith("No, halted at 1970-01-01 00:02:20 UTC")
    assert rows["action"].startswith("Needed now. Fix the error in the script")
    assert "logs/node1-0.1.log" in rows["action"]
    assert rows["incident"] == (
        f"{WHERE} the script failed on node1/0: KeyError. It happened 2 times in a row. "
        "The job halted."
    )


def test_a_job_does_not_count_as_training_in_each_attempt_of_a_storage_outage():
    retry = event("retry", 131, generation=2, reason="it keeps failing")
    outage = [*failing_twice("storage", "Stale file handle"), retry, *plan(150, 3)]
    rows = shown(*outage)
    assert rows["training"].startswith("No, trying again")
    assert rows["action"].startswith("Needed now. Repair the storage")
    rows = shown(*outage, event("resumed", 170, generation=3))
    assert rows["action"].startswith("None needed") and "resumed after 59 s" in rows["incident"]


def test_failing_saves_are_urgent_until_one_succeeds():
    save = {"step": 9, "generation": 1, "reason": "node1/0#1: No space left"}
    failed = [event("checkpoint_given_up", 99 + n, failures=n, **save) for n in (1, 2)]
    rows = shown(*BEGUN, *failed)
    assert rows["training"].startswith("Yes") and "Do not stop the job" in rows["action"]
    rows = shown(*BEGUN, *failed, event("checkpoint", 120, step=11))
    assert rows["action"] == "None needed." and rows["incident"].startswith(WHERE)
    assert rows["incident"].endswith("2 times in a row. The job later saved iteration 12.")


@pytest.mark.parametrize(
    ("reason", "after", "action"),
    [
        ("the launcher received SIGTERM", 60, "None needed"),
        ("the launcher received SIGTERM", 7200, "Needed now"),
        ("the launcher received SIGINT", 7200, "None needed"),
        ("everstep stop was called", 7200, "None needed"),
    ],
)
def test_a_saved_job_must_come_back_unless_a_user_stopped_it(reason, after, action):
    rows = shown(*BEGUN, event("finish", 100, outcome="saved", reason=reason), after=after)
    assert rows["action"].startswith(action)


def test_a_start_that_lacks_a_node_becomes_urgent():
    assert shown(START, READY[0])["action"].startswith("None needed")
    rows = shown(START, READY[0], after=3600)
    assert rows["action"].startswith("Needed now. The job has not started")
    assert rows["not ready"] == "1 worker. Nodes that joined: node0 on host dgx0"


def test_a_job_that_was_refused_before_its_journal_has_a_status(tmp_path):
    note_not_started(tmp_path, "dgx1 refused --misspelled")
    title, _, rows = CliRunner().invoke(app, ["status", str(tmp_path)]).output.partition("\n")
    assert "not started" in title and "--misspelled" in rows
    status = json.loads(CliRunner().invoke(app, ["status", str(tmp_path), "--json"]).output)
    assert (status["attention"]["is_training"], status["attention"]["urgency"]) == (False, "now")


def incidents_of(*entries):
    stats = JobStats()
    for entry in entries:
        stats.add(entry)
    return stats.history.incidents


def restart(at, trained=30, trained_at=300.0, **fields):
    known = {"committed_steps": trained, "trained_steps": trained, "trained_at": trained_at}
    return event("restart", at, loop="megatron", workers=2, obstacles={}, **known | fields)


def relaunched(at, generation, step=20, lost=10):
    first, *rest = recovered(at, generation, "RESTORE", 2, step)
    back = event("taken_back", at, generation=generation, step=step, steps=lost)
    return [replace(first, redone=False), back, *rest]


SAVED = [*BEGUN, event("checkpoint", 90, step=19)]


def test_a_killed_job_is_one_incident_with_its_lost_iterations_and_its_pause():
    entries = *SAVED, restart(400), *relaunched(401, 2)
    rows = shown(*entries)
    assert rows["incident"] == (
        "1970-01-01 00:05:00 UTC, iteration 30 or later: all of the job's processes were killed, "
        "as by SIGKILL or a power cut. The job was started again. Training resumed after 110 s, "
        "and repeated 10 iterations."
    )
    assert rows["action"] == "None needed." and "earlier" not in rows


def test_a_kill_also_loses_the_iterations_since_the_last_snapshot():
    (kill,) = incidents_of(*SAVED, restart(400, 37, committed_steps=30), *relaunched(401, 2))
    assert (kill.step, kill.repeated_steps) == (36, 17)


def test_a_kill_in_the_journal_of_an_earlier_release_dates_from_its_last_step():
    old = event("restart", 400, loop="megatron", obstacles={})
    line = {"step": 19, "generation": 1, "at": 95.0, "loss": 1.0}
    (kill,) = incidents_of(*SAVED, line, old, *relaunched(401, 2))
    assert (kill.at, kill.step, kill.repeated_steps, kill.seconds) == (95.0, 29, 10, 315.0)


@pytest.mark.parametrize(
    ("end", "fields"),
    [
        ([event("finish", 310, outcome="saved", reason="received SIGTERM")], {}),
        ([event("finish", 310, outcome="interrupted", stopped_by="command")], {}),
        ([event("finish", 310, outcome="saved")], {"reason": "A node received SIGTERM."}),
        ([event("user_request", 299, command="stop"), event("checkpoint", 305, step=29)], {}),
        ([], {"checkpoint": "snapshot-000000029-g1"}),
    ],
)
def test_a_requeue_or_a_stop_is_no_incident(end, fields):
    assert not incidents_of(*SAVED, *end, restart(400, **fields), *relaunched(401, 2))


def test_a_change_of_leader_or_a_launch_that_never_had_a_plan_is_no_incident():
    assert not incidents_of(*SAVED, event("took_over", 100, generation=1), *recovered(102, 2))
    assert not incidents_of(START, restart(400, 0, 0.0), *relaunched(401, 1, 0, 0))


@pytest.mark.parametrize(
    ("end", "fields"),
    [
        ([event("user_request", 299, command="stop")], {}),
        ([], {"checkpoint": "snapshot-000000019-g1"}),
        ([], {"checkpoint": "snapshot-000000029-g1", "reason": "Its etcd is not responding."}),
    ],
)
def test_an_end_that_cuts_a_save_short_or_follows_a_lost_etcd_is_an_incident(end, fields):
    (kill,) = incidents_of(*SAVED, *end, restart(400, **fields))
    assert kill.kind == "killed" and fields.get("reason", "SIGKILL") in str(kill)


@pytest.mark.parametrize("has_plan", [False, True])
def test_two_kills_in_a_row_count_their_loss_once(has_plan):
    second = [*relaunched(401, 2)[:2], restart(500, 20, 89.0)] if has_plan else [restart(500)]
    entries = *SAVED, restart(400), *second, *relaunched(501, 3, lost=0 if has_plan else 10)
    (kill,) = incidents_of(*entries)
    assert (kill.times, kill.step, kill.repeated_steps, kill.seconds) == (2, 29, 10, 210.0)


def test_a_kill_after_the_job_has_trained_again_is_another_incident():
    again = restart(700, 24, 600.0), *relaunched(701, 3, lost=4)
    found = incidents_of(*SAVED, restart(400), *relaunched(401, 2), *again)
    assert [(it.repeated_steps, it.seconds) for it in found] == [(10, 110.0), (4, 110.0)]


def test_a_kill_ends_the_pause_of_an_open_incident():
    waits = XID, event("waiting_for_devices", 101, seconds=600.0), event("bans", 160)
    lost, kill = incidents_of(*SAVED, *waits, restart(400, 30, 99.0), *relaunched(401, 2))
    assert str(lost).endswith("GPUs. Training had not resumed when it was killed 60 s later.")
    assert (lost.repeated_steps, kill.repeated_steps, kill.seconds) == (0, 10, 250.0)


def test_a_kill_is_not_blamed_for_a_start_from_an_older_checkpoint():
    (kill,) = incidents_of(*SAVED, restart(400), *relaunched(401, 2, step=5, lost=25))
    assert kill.repeated_steps == 10


def test_a_failure_in_the_launch_after_a_kill_is_not_the_kill():
    failed = failure(405, "node1/0", generation=2)
    entries = *SAVED, restart(400), *relaunched(401, 2)[:2], failed, *recovered(406, 3)
    assert [it.kind for it in incidents_of(*entries)] == ["killed", "process_exit"]


def replacement(at, device, number, kind="process_exit", **fields):
    member = f"{device}#{number}"
    usual = {"id": member, "member": member, "placed": False, "generation": 2}
    return failure(at, device, kind, "CUDA error", **usual | fields)


DROPPED = [*BEGUN, failure(100, "node1/0"), *recovered(102, 2, "DROP_REPLICA", 1)]


def test_the_workers_that_try_a_dead_gpu_belong_to_its_incident():
    early = replacement(100.1, "node1/0", 2, generation=1)
    requeue = event("finish", 4000, outcome="saved"), restart(4100)
    later = replacement(3700, "node1/0", 3), *requeue, replacement(4101, "node1/0", 1001)
    (only,) = incidents_of(*DROPPED[:-4], early, *DROPPED[-4:], *later)
    assert [only] == incidents_of(*DROPPED)


def test_a_late_error_of_the_hardware_names_the_cause_of_a_dead_gpu():
    xid = failure(130, "node1/0", "xid", "XID 79", id="xid", member=None, placed=False)
    (only,) = incidents_of(*DROPPED, xid)
    assert (only.at, only.kind, only.response) == (100, "xid", "continued with fewer replicas")


def test_a_replacement_that_fails_in_the_next_plan_continues_the_incident():
    ready = replace(READY[1], at=101.0, ready=["node1/0#2"])
    second = *plan(102, 2)[:1], replacement(104, "node1/0", 2, placed=True)
    (only,) = incidents_of(*DROPPED[:-4], ready, *second, *recovered(105, 3, "DROP_REPLICA", 1))
    assert (only.times, only.seconds) == (2, 14.0)


@pytest.mark.parametrize(("host", "count"), [("dgx1", 1), ("another", 2)])
def test_the_failing_replacements_of_a_lost_node_are_new_only_on_another_host(host, count):
    lost = [failure(100, f"node1/{n}", "node_lost", "no lease", placed=n > 0) for n in range(8)]
    again = [
        replacement(200 * life + n, f"node1/{n}", 1000 + life, host=host)
        for life in (1, 2)
        for n in range(8)
    ]
    found = incidents_of(*BEGUN, *lost, *recovered(102, 2, "DROP_REPLICA", 1), *again)
    assert len(found) == count and (found[0].device, found[0].others) == ("node1", {})


@pytest.mark.parametrize(
    ("at", "placed", "count"), [(210, False, 1), (500, False, 2), (230, True, 2)]
)
def test_a_gpu_that_has_returned_and_fails_again_is_another_incident(at, placed, count):
    back = [replace(READY[1], at=200.0, ready=["node1/0#2"]), *recovered(201, 3) * placed]
    again = replacement(at, "node1/0", 2, placed=placed, generation=2 + placed, at_step=50)
    assert len(incidents_of(*DROPPED, *back, again)) == count


def waited(at):
    return event("waiting_for_devices", at, seconds=600.0, reason="a replica lacks a GPU")


BAN = {"subject": "fewer_replicas", "source": "check", "reason": "it differs", "remedy": "fix it"}


def test_a_plan_that_never_trained_is_not_the_response():
    failed_check = [*BEGUN, XID, *plan(102, 2, "DROP_REPLICA", 1), event("quiesce", 115)]
    waiting = [*failed_check, waited(116)]
    assert shown(*waiting)["incident"].endswith("XID 79. The job had to wait for GPUs.")
    assert shown(*waiting, *recovered(200, 3, "GROW_TP"))["incident"].endswith(
        "The job had to wait for GPUs, and then continued. "
        "Training resumed after 109 s, and repeated 2 iterations."
    )
    gave_up = shown(*waiting, event("finish", 716, outcome="halted"))
    assert gave_up["incident"].endswith("The job had to wait for GPUs, and then halted.")


def test_a_level_that_has_fallen_needs_action_until_it_is_back():
    banned = [*BEGUN, event("bans", 50, bans=[BAN])]
    rows = shown(*banned)
    assert rows["action"] == (
        "Needed soon. The level of protection has fallen to snapshots. To raise it, fix it. "
        "Leave the job running."
    )
    assert "not higher because it differs" in rows["protection"]
    assert shown(*banned, event("bans", 60, bans=[]))["action"] == "None needed."


def test_only_a_job_that_has_trained_with_snapshots_has_lost_them():
    none = event("no_snapshots", 30, generation=1, reason="memory is short; free some")
    trained = event("resumed", 20, generation=1)
    assert "fallen to restarts. To raise it, free some." in shown(*BEGUN, trained, none)["action"]
    assert shown(*BEGUN, none, replace(trained, at=40.0))["action"] == "None needed."


def nan(at, step, device="node1/0", **fields):
    found = {"kind": "nan", "diagnosis": "transient", "action": "redo", "reason": "a NaN is gone"}
    when = {"step": step, "generation": 1, "diagnosed_at": float(at)}
    return event("anomaly", at, id=str(at), device=device, **found | when | fields)


def test_a_corrected_nan_is_an_incident_and_a_second_one_needs_action():
    rows = shown(*BEGUN, nan(100, 9))
    assert rows["action"] == "None needed." and rows["training"].startswith("Yes")
    assert rows["incident"] == (
        f"{WHERE} node1/0 computed a NaN. The job computed the iteration again."
    )
    assert shown(*BEGUN, nan(100, 9), nan(101, 12))["action"] == (
        "Needed soon. Have node1/0 on host dgx1 inspected, because it keeps computing wrong "
        "results. Leave the job running."
    )
    ended = shown(*BEGUN, nan(100, 9), nan(101, 12), event("finish", 102, outcome="completed"))
    assert ended["action"].startswith("Needed soon. Have node1/0")


@pytest.mark.parametrize(
    "between",
    [
        [event("fault_injected", 100.5, fault=1, member="node1/0#1", step=12)],
        [event("workers_ready", 100.5, node=1, ready=["node1/0#2"], host="dgx7")],
        [event("still_running", 100_000, generation=1)],
    ],
)
def test_nans_that_are_injected_or_far_apart_need_no_action(between):
    assert shown(*BEGUN, nan(100, 9), *between, nan(between[0].at + 1, 12))["action"] == (
        "None needed."
    )


def test_nans_of_a_tp_group_name_its_host_and_those_of_the_data_nobody():
    rows = shown(*BEGUN, nan(100, 9, None, node=1), nan(101, 12, None, node=1))
    assert "Have node1 on host dgx1 inspected" in rows["action"]
    assert "a GPU of node1 computed a NaN: a NaN is gone." in rows["incident"]
    assert "incident" not in shown(*BEGUN, nan(100, 9, diagnosis="correct", action="skip"))


def test_an_errors_control_characters_reach_no_terminal(tmp_path):
    error = "ValueError: \x1b[31mbad\x1b[0m \x1b]0;title\x07shard\x9b2J\x08"
    entries = [*BEGUN, *raised(100, 1, "exception", error)]
    entries += [event("finish", 102, outcome="halted", reason=error)]
    (tmp_path / "journal.jsonl").write_bytes(b"".join(map(encode_entry, entries)))
    for words in ["status", "-v"], ["logs"], ["logs", "--error"]:
        said = CliRunner().invoke(app, [*words, str(tmp_path)], color=True).output
        assert said.replace("\n", "").isprintable(), words
        assert "bad shard" in " ".join(said.split())
