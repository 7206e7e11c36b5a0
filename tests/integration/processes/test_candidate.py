"""Leaders over a real store: what one leaves unwritten, the next one writes."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
from builders import devices_of, failed, step_done
from journals import complete

from everstep.elastic.agent.progress import fresh_status, updated_status
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.reports import Reports
from everstep.elastic.faults import injection
from everstep.elastic.faults.parsing import fault_of
from everstep.elastic.launch.job_end import wait_until_over
from everstep.elastic.launch.process_keeper import ProcessKeeper, ProcessRefused, ProcessSpec
from everstep.elastic.leader import candidate, last_resort, term
from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.keys import encode, key_of, leader_key, position_key
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    ComponentFault,
    DrainRequested,
    FaultFired,
    HealRequested,
    NodeProgress,
    Quiesce,
    RollbackRequested,
    ScaleRequested,
    ScriptEnded,
    Stop,
    StopRequested,
)
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.elastic.run_files import journal as journal_module
from everstep.elastic.run_files import own_errors
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.run_files.user_requests import entry_of_request
from everstep.elastic.store.memory import MemoryStore
from everstep.health.events import DeviceId
from tests.integration.processes.standby import (
    SHAPE,
    TIMEOUT_SECONDS,
    Standby,
    journal,
    plant_bug,
    running,
    store_of_running_job,
)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(own_errors, "FIRST_PAUSE_SECONDS", 0.001)
    monkeypatch.setattr(own_errors, "LONGEST_PAUSE_SECONDS", 0.001)


def test_faults_that_struck_while_nobody_led_are_written_once(tmp_path: Path) -> None:
    fired = FaultFired(1, Member(DeviceId(0, 0), 1), 4, "vote", 9.0)
    known = {"at": 8.0, "event": "fault_injected", "fault": 3, "component": "store"}
    (tmp_path / "journal.jsonl").write_text(json.dumps(complete(known)) + "\n")

    async def main() -> Finish:
        store = MemoryStore()
        begun = await store.put(position_key("job"), b"0")
        await store.put(position_key("job"), str(begun).encode())
        for message in (
            NodeProgress(0, (fired,)),
            ComponentFault(2, "controller", None, 5, 9.5),
            ComponentFault(3, "store", None, 2, 8.0),
        ):
            await store.put(key_of("job", message), encode(message))
        standby = Standby(store, tmp_path)
        leading = asyncio.create_task(standby.candidate.run())
        await standby.until("fault_injected")
        await standby.until("fault_injected")
        standby.candidate.stop(StopRequested("enough"))
        return await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    assert asyncio.run(main()).outcome == "interrupted"
    faults = [entry["fault"] for entry in journal(tmp_path) if entry["event"] == "fault_injected"]
    assert faults == [3, 1, 2]


def test_journal_names_the_user_of_each_request_once_despite_a_new_leader(tmp_path, monkeypatch):
    monkeypatch.setenv("LOGNAME", "zoë")
    monkeypatch.delenv("SUDO_USER", raising=False)
    injection.hand_in(
        tmp_path, fault_of(1, {"kind": "sigkill", "target": {"node": 0}, "at_step": 3})
    )
    requests = {
        "inject": next(injection.take(tmp_path)),
        "inject heal": HealRequested(1, user="zoë"),
        "drain": DrainRequested(0, "repairs", user="zoë"),
        "scale": ScaleRequested("a", 1, "", user="zoë"),
        "update": UpdateRequested("b", user="zoë"),
        "rollback": RollbackRequested("c", 1, user="zoë"),
        "profile": ProfileRequested(1, 1, (0,), 1, 1, user="zoë"),
    }

    async def main() -> None:
        store = MemoryStore()
        begun = await store.put(position_key("job"), b"0")
        await store.put(position_key("job"), str(begun).encode())
        first, *others = requests.values()
        revision = await store.put(key_of("job", first), encode(first))
        (tmp_path / "journal.jsonl").write_bytes(encode_entry(entry_of_request(first, revision)))
        standby = Standby(store, tmp_path)
        leading = asyncio.create_task(standby.candidate.run())
        for request in others:
            await store.put(key_of("job", request), encode(request))
            await standby.until("user_request")
        for request in DrainRequested(0), StopRequested.by_command(save=False, user="zoë"):
            await store.put(key_of("job", request), encode(request))
        await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    asyncio.run(main())
    named = [(it["user"], it["command"]) for it in journal(tmp_path) if "user" in it]
    assert named == [("zoë", command) for command in (*requests, "stop")]


def test_a_fault_that_the_job_was_not_started_with_is_refused(tmp_path: Path) -> None:
    async def main() -> Finish:
        store = MemoryStore()
        early, late = (ComponentFault(id, "agent of node0", 0, 5, 9.5, 1) for id in (7, 8))
        await store.put(key_of("job", early), encode(early))
        standby = Standby(store, tmp_path)
        leading = asyncio.create_task(standby.candidate.run())
        await asyncio.wait_for(standby.leads.wait(), TIMEOUT_SECONDS)
        await store.put(key_of("job", late), encode(late))
        await standby.until("fault_refused")
        standby.candidate.stop(StopRequested("enough"))
        return await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    assert asyncio.run(main()).outcome == "interrupted"
    events = [(entry["event"], entry.get("fault")) for entry in journal(tmp_path)]
    assert ("fault_refused", 8) in events
    assert "fault_injected" not in dict(events)


def test_a_report_that_waits_for_others_outlives_the_leader_that_heard_it(tmp_path: Path) -> None:
    stage = running()
    early, late = stage.ranks[:2], stage.ranks[2:]

    def reports(members: list[Member]) -> NodeProgress:
        return NodeProgress(0, tuple(step_done(1, each, 0, 10.0) for each in members))

    async def main() -> None:
        store = MemoryStore()
        # Before each event it notes how far the files are written, as if its lease had been over.
        eager = Standby(store, tmp_path, lease_seconds=0.0)
        for message in stage._stored.values():
            await store.put(key_of("job", message), encode(message))
        leading = asyncio.create_task(eager.candidate.run())
        await asyncio.wait_for(eager.leads.wait(), TIMEOUT_SECONDS)
        heard = await store.put(key_of("job", reports(early)), encode(reports(early)))
        other = AgentRecord(7, 1, (), (Member(DeviceId(7, 0), 1),), "node7:7")
        await store.put(key_of("job", other), encode(other))
        for _ in [other, *(it for it in stage._stored.values() if isinstance(it, AgentRecord))]:
            await eager.until("workers_ready")
        assert await store.get(position_key("job")) == str(heard - 1).encode()
        leading.cancel()
        await asyncio.gather(leading, return_exceptions=True)
        successor = Standby(store, tmp_path)
        leading = asyncio.create_task(successor.candidate.run())
        await asyncio.wait_for(successor.leads.wait(), TIMEOUT_SECONDS)
        await store.put(key_of("job", reports(late)), encode(reports(late)))
        await successor.until("step")
        successor.candidate.stop(StopRequested("enough"))
        await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    asyncio.run(main())
    (line,) = [json.loads(line) for line in (tmp_path / "steps.jsonl").open()]
    assert (line["step"], line["generation"]) == (0, 1)


def unconnected(store: MemoryStore, run_dir: Path) -> Standby:
    return Standby(store, run_dir, agent_refuses=lambda *_: asyncio.Future())


def test_a_step_is_written_although_the_first_leader_fails_on_it_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(term, "POSITION_SECONDS", 600)
    plant_bug(monkeypatch, Reports, "_record_step")
    reports = NodeProgress(0, tuple(step_done(1, each, 0, 10.0) for each in running().ranks))

    async def main():
        store = await store_of_running_job()
        standby = unconnected(store, tmp_path)
        leading = asyncio.create_task(standby.candidate.run())
        await standby.until("took_over")
        await store.put(key_of("job", reports), encode(reports))
        await standby.until("controller_error")
        await standby.until("took_over")
        standby.candidate.stop(StopRequested("enough"))
        await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    asyncio.run(main())
    assert [json.loads(line)["step"] for line in (tmp_path / "steps.jsonl").open()] == [0]


PLACES = {
    "election": (MemoryStore, "lease"),
    "stored state": (candidate, "read_snapshot"),
    "takeover": (Controller, "begin"),
    "tick": (term.Term, "_lag"),
    "files": (Recorder, "write"),
    "threads": (threading.Thread, "start"),
}


@pytest.mark.parametrize("place", PLACES)
def test_a_controller_that_raises_leads_again_and_stops_no_rank(tmp_path, monkeypatch, place):
    async def main():
        store = await store_of_running_job()
        orders = await store.get_prefix("/everstep/job/commands/")
        plant_bug(monkeypatch, *PLACES[place], times=2)
        standby = unconnected(store, tmp_path)
        leading = asyncio.create_task(standby.candidate.run())
        await standby.until("controller_error")
        await standby.until("took_over")
        assert (await store.get_prefix("/everstep/job/commands/")).values == orders.values
        standby.candidate.stop(StopRequested("enough"))
        return await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    assert asyncio.run(main()) == Finish("interrupted", "enough")
    assert flush_logs()
    log = tmp_path / "logs" / "errors.log"
    errors = [entry for entry in journal(tmp_path) if entry["event"] == "controller_error"]
    assert len(errors) <= 2
    assert errors[0]["error"] == f"RuntimeError: a bug (the traceback is in {log})"
    assert "in buggy" in errors[0]["traceback"] and "in buggy" in log.read_text()


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("place", ["election", "stored state", "takeover", "files", "threads"])
def test_a_job_stops_on_request_although_its_controller_always_raises(
    tmp_path, monkeypatch, place, is_stored
):
    monkeypatch.setattr(own_errors, "FIRST_PAUSE_SECONDS", 600)
    monkeypatch.setattr(own_errors, "LONGEST_PAUSE_SECONDS", 600)
    monkeypatch.setattr(last_resort, "LOOK_SECONDS", 0.001)

    async def main():
        store, request = await store_of_running_job(), StopRequested("SIGTERM", save=True)
        plant_bug(monkeypatch, *PLACES[place])
        standby = unconnected(store, tmp_path)
        if is_stored:
            await store.put(key_of("job", request), encode(request))
        else:
            standby.candidate.stop(request)
        ends = asyncio.gather(standby.candidate.run(), wait_until_over(store, "job"))
        return await asyncio.wait_for(ends, TIMEOUT_SECONDS)

    finish, stop = asyncio.run(main())
    assert stop == Stop("SIGTERM, and the controller keeps failing: RuntimeError: a bug", "failed")
    assert finish.outcome == "failed"
    assert (tmp_path / "summary.json").exists() == (place in ("stored state", "takeover"))


def keeper_of(store: MemoryStore, logs: Path, script: str) -> ProcessKeeper:
    spec = ProcessSpec("controller0", ("/bin/sh", "-c", script))
    return ProcessKeeper(spec, logs, {}, last_resort.LastResort(store, "job", spec.name))


@pytest.mark.parametrize("code", [1, 2])
def test_a_controller_that_exits_is_restarted_until_its_keeper_ends_the_job(tmp_path, code):
    async def main():
        store, request = await store_of_running_job(), StopRequested("Ctrl-C")
        await store.put(key_of("job", request), encode(request))
        keeper = keeper_of(store, tmp_path, f"echo broken; exit {code}")
        ends = asyncio.gather(keeper.run(), wait_until_over(store, "job"))
        return (await asyncio.wait_for(ends, TIMEOUT_SECONDS))[1]

    assert asyncio.run(main()) == Stop(
        "Ctrl-C, and the controller keeps failing: broken", "interrupted"
    )


def test_a_controller_that_is_refused_before_the_first_plan_is_not_restarted(tmp_path):
    with pytest.raises(ProcessRefused, match="port in use"):
        asyncio.run(keeper_of(MemoryStore(), tmp_path, "echo port in use; exit 2").run())


@pytest.mark.parametrize("waiting", ["read line", "true"])
def test_a_controller_that_starts_ahead_counts_only_once_it_may_join(tmp_path, waiting):
    os.mkfifo(started := tmp_path / "started")
    script = f"echo > {started}; {waiting} && echo port in use; exit 2"

    async def main():
        spec = ProcessSpec("controller0", ("/bin/sh", "-c", script))
        keeper = ProcessKeeper(spec, tmp_path, {}, starts_ahead=True)
        running = asyncio.create_task(keeper.run())
        await asyncio.to_thread(started.read_text)
        assert not running.done()
        keeper.let_join(last_resort.LastResort(MemoryStore(), "job", spec.name))
        await asyncio.wait_for(running, TIMEOUT_SECONDS)

    with pytest.raises(ProcessRefused, match="port in use"):
        asyncio.run(main())


def test_a_controller_that_is_killed_while_it_waits_for_etcd_is_restarted(tmp_path):
    script = f"if mkdir {tmp_path}/first; then kill -9 $$; fi; touch {tmp_path}/second"

    async def main():
        spec = ProcessSpec("controller0", ("/bin/sh", "-c", script))
        keeper = ProcessKeeper(spec, tmp_path, {}, starts_ahead=True)
        running = asyncio.create_task(keeper.run())
        # The keeper must collect it now, or the reaper of orphans would.
        while keeper.is_up or not (tmp_path / "first").exists():
            await asyncio.wait([running], timeout=0.01)
        keeper.let_join(last_resort.LastResort(MemoryStore(), "job", spec.name))
        await running

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_SECONDS))
    assert (tmp_path / "second").exists()


def test_a_leader_restores_an_order_to_stop_that_a_late_write_has_replaced(tmp_path):
    old, new = (Quiesce(generation, True, (), "a failure") for generation in (2, 3))

    async def main():
        store = MemoryStore()
        standby = unconnected(store, tmp_path)
        leading = asyncio.create_task(standby.candidate.run())
        await standby.leads.wait()
        for order in old, new, old:
            await store.put(key_of("job", order), encode(order))
        change = await asyncio.wait_for(anext(store.watch(key_of("job", new))), TIMEOUT_SECONDS)
        assert change.value == encode(new)
        leading.cancel()

    asyncio.run(main())


def test_a_candidate_stands_by_until_the_leader_is_gone(tmp_path: Path) -> None:
    async def main() -> Finish:
        store = MemoryStore()
        lease = await store.lease(2.0)
        await store.create(leader_key("job"), b"another", lease)
        record = AgentRecord(0, 1, (), (), "node0:7")
        standby = Standby(store, tmp_path)
        leading = asyncio.create_task(standby.candidate.run())
        await store.put(key_of("job", record), encode(record))
        assert await store.get(leader_key("job")) == b"another"
        assert not (tmp_path / "journal.jsonl").exists()
        await lease.revoke()
        await asyncio.wait_for(standby.leads.wait(), TIMEOUT_SECONDS)
        standby.candidate.stop(StopRequested("enough"))
        return await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    assert asyncio.run(main()).outcome == "interrupted"
    assert (tmp_path / "summary.json").exists()


def test_a_leader_that_does_not_know_that_another_leads_leaves_the_files_alone(
    tmp_path: Path,
) -> None:
    member = Member(DeviceId(0, 0), 1)

    async def main() -> None:
        store = MemoryStore()
        # As if the whole time of its lease had passed before each event.
        paused = Standby(store, tmp_path, lease_seconds=0.0)
        leading = [asyncio.create_task(paused.candidate.run())]
        await asyncio.wait_for(paused.leads.wait(), TIMEOUT_SECONDS)
        successor = Standby(store, tmp_path)
        leading.append(asyncio.create_task(successor.candidate.run()))
        await store.delete(leader_key("job"))
        await asyncio.wait_for(successor.leads.wait(), TIMEOUT_SECONDS)
        failure = failed(member, 9.0)
        await store.put(key_of("job", failure), encode(failure))
        await successor.until("failure")
        successor.candidate.stop(StopRequested("enough"))
        await asyncio.wait_for(asyncio.gather(*leading), TIMEOUT_SECONDS)

    asyncio.run(main())
    failures = [entry for entry in journal(tmp_path) if entry["event"] == "failure"]
    assert [entry["member"] for entry in failures] == [str(member)]


def test_a_leader_that_is_replaced_at_the_end_leaves_the_journal_to_its_successor(tmp_path):
    async def main():
        store = MemoryStore()
        first, second = (Standby(store, tmp_path, 0.2).candidate for _ in range(2))

        async def be_replaced(_journaled):
            await store.delete(leader_key("job"))
            await second.run()

        first._save = Mock(finish=be_replaced)
        first.stop(StopRequested("enough"))
        return await asyncio.wait_for(first.run(), TIMEOUT_SECONDS)

    assert asyncio.run(main()).outcome == "interrupted"
    assert [entry["event"] for entry in journal(tmp_path)].count("finish") == 1


class Connections:
    """Plays the connections to agents, and lists which are held and released."""

    def __init__(self) -> None:
        self._happened: asyncio.Queue[str] = asyncio.Queue()

    async def hold(self, address: str, contact) -> None:
        contact.record_failure()
        self._happened.put_nowait(f"hold {address}")
        try:
            await asyncio.Event().wait()
        finally:
            self._happened.put_nowait(f"release {address}")

    async def next(self) -> str:
        return await asyncio.wait_for(self._happened.get(), TIMEOUT_SECONDS)

    def rest(self) -> list[str]:
        return [self._happened.get_nowait() for _ in range(self._happened.qsize())]


def test_a_connection_lasts_as_long_as_the_record_of_its_agent(tmp_path: Path) -> None:
    lives = [AgentRecord(0, life, (), (), f"node0:{life}") for life in (1, 2, 3)]

    async def main() -> None:
        store, connections = MemoryStore(), Connections()
        begun = await store.put(position_key("job"), b"0")
        await store.put(position_key("job"), str(begun).encode())
        key = key_of("job", lives[0])
        # Changes before the term begins, which it reads again.
        await store.put(key, encode(lives[0]))
        await store.delete(key)
        await store.put(key, encode(lives[1]))
        standby = Standby(store, tmp_path, agent_refuses=connections.hold)
        leading = asyncio.create_task(standby.candidate.run())
        assert await connections.next() == "hold node0:2"
        await store.delete(key)
        assert await connections.next() == "release node0:2"
        await store.put(key, encode(lives[2]))
        assert await connections.next() == "hold node0:3"
        standby.candidate.stop(StopRequested("enough"))
        await asyncio.wait_for(leading, TIMEOUT_SECONDS)
        assert connections.rest() == ["release node0:3"]

    asyncio.run(main())


def test_a_run_whose_leader_was_lost_at_the_very_end_is_concluded_once(tmp_path: Path) -> None:
    fired = FaultFired(1, Member(DeviceId(0, 0), 1), 4, "vote", 9.0)
    record = AgentRecord(0, 1, (), (Member(DeviceId(0, 0), 1),), "node0:7")

    async def main() -> list[Finish]:
        store = MemoryStore()
        begun = await store.put(position_key("job"), b"0")
        await store.put(position_key("job"), str(begun).encode())
        for message in (record, NodeProgress(0, (fired,)), Stop("all is done", "completed")):
            await store.put(key_of("job", message), encode(message))
        candidates = [Standby(store, tmp_path).candidate for _ in range(2)]
        return [await asyncio.wait_for(each.run(), TIMEOUT_SECONDS) for each in candidates]

    assert asyncio.run(main()) == [Finish("completed", "all is done")] * 2
    events = [entry["event"] for entry in journal(tmp_path)]
    assert events == ["workers_ready", "fault_injected", "finish"]
    (tmp_path / "summary.json").unlink()
    assert asyncio.run(main()) == [Finish("completed", "all is done")] * 2
    assert [entry["event"] for entry in journal(tmp_path)].count("finish") == 1
    assert json.loads((tmp_path / "summary.json").read_text())["outcome"] == "completed"


def test_the_last_steps_of_a_job_that_was_done_before_anybody_led_again_are_written(
    tmp_path: Path,
) -> None:
    stage = running()

    async def main() -> Finish:
        store = MemoryStore()
        begun = await store.put(position_key("job"), b"0")
        await store.put(position_key("job"), str(begun).encode())
        for message in stage._stored.values():
            await store.put(key_of("job", message), encode(message))
        statuses = {member: fresh_status(member) for member in stage.ranks}
        for step in range(SHAPE.steps):
            done = [step_done(1, member, step, 10.0 + step) for member in stage.ranks]
            if step == SHAPE.steps - 1:
                done += [ScriptEnded(1, member, step) for member in stage.ranks]
            for word in done:
                statuses[word.member] = updated_status(statuses[word.member], word)
            for node in range(SHAPE.replicas):
                words = tuple(word for word in done if word.member.device.node == node)
                of_node = tuple(s for m, s in statuses.items() if m.device.node == node)
                progress = NodeProgress(node, words, of_node)
                await store.put(key_of("job", progress), encode(progress))
        return await asyncio.wait_for(Standby(store, tmp_path).candidate.run(), TIMEOUT_SECONDS)

    assert asyncio.run(main()).outcome == "completed"
    steps = [json.loads(line)["step"] for line in (tmp_path / "steps.jsonl").open()]
    assert steps == list(range(SHAPE.steps))


def test_a_leader_whose_watch_delivers_nothing_steps_down_and_drops_no_node(tmp_path, monkeypatch):
    monkeypatch.setattr(term, "DEAF_SECONDS", 1.0)

    async def nothing(*_, **__):
        yield await asyncio.Future()

    async def main():
        store, stage = MemoryStore(), running()
        for node in {device.node for device in stage.devices}:
            devices = tuple(device for device in stage.devices if device.node == node)
            record = AgentRecord(node, 1, devices, tuple(Member(d, 1) for d in devices), "node:7")
            await store.put(key_of("job", record), encode(record))
        for message in (Adopt(stage.controller.plan), failed(stage.ranks[0], 0.0)):
            await store.put(key_of("job", message), encode(message))
        agents, watch = (await store.get_prefix("/everstep/job/agents/")).values, store.watch
        store.watch = lambda key, **kwargs: (nothing if key.endswith("job/") else watch)(
            key, **kwargs
        )
        standby = Standby(store, tmp_path, agent_refuses=lambda *_: asyncio.Future())
        leading = asyncio.create_task(standby.candidate.run())
        await standby.until("quiesce")
        standby.leads.clear()
        await asyncio.wait_for(standby.leads.wait(), 60)
        assert (await store.get_prefix("/everstep/job/agents/")).values == agents
        leading.cancel()

    asyncio.run(main())


def test_a_leader_whose_storage_hangs_gives_way_to_another(tmp_path, monkeypatch):
    is_back = threading.Event()
    plain_read = journal_module.read_brief_journal

    def read(run_dir):
        assert run_dir.name == "well" or is_back.wait(TIMEOUT_SECONDS)
        return plain_read(run_dir)

    monkeypatch.setattr(journal_module, "read_brief_journal", read)
    monkeypatch.setattr("everstep.elastic.leader.candidate._read_last_lines", read)
    monkeypatch.setattr("everstep.elastic.leader.candidate.OPEN_SECONDS", 0.01)

    async def main():
        store = MemoryStore()
        stalled = Standby(store, tmp_path / "stalled")
        waiting = asyncio.create_task(stalled.candidate.run())
        await stalled.leads.wait()
        well = Standby(store, tmp_path / "well")
        well.candidate.stop(StopRequested("enough"))
        finish = await asyncio.wait_for(well.candidate.run(), TIMEOUT_SECONDS)
        assert not stalled.candidate.leads
        is_back.set()
        assert await asyncio.wait_for(waiting, TIMEOUT_SECONDS) == finish

    asyncio.run(main())
    assert "controller_error" not in [each["event"] for each in journal(tmp_path / "well")]


def test_a_candidate_leads_only_once_it_has_read_the_journal(tmp_path, monkeypatch):
    known = {"at": 8.0, "event": "plan", "generation": 7}
    (tmp_path / "journal.jsonl").write_text(json.dumps(complete(known)) + "\n")
    read_lines, errors = journal_module.read_lines, [OSError(errno.EIO, "Input/output error")]

    def fail_once(*args):
        if errors:
            raise errors.pop()
        return read_lines(*args)

    monkeypatch.setattr(journal_module, "read_lines", fail_once)

    async def main():
        store, devices = MemoryStore(), devices_of(SHAPE)
        for node in {device.node for device in devices}:
            own = tuple(device for device in devices if device.node == node)
            record = AgentRecord(node, 1, own, tuple(Member(d, 1) for d in own), "node:7")
            await store.put(key_of("job", record), encode(record))
        standby = Standby(store, tmp_path, agent_refuses=lambda *_: asyncio.Future())
        leading = asyncio.create_task(standby.candidate.run())
        await standby.until("plan")
        standby.candidate.stop(StopRequested("enough"))
        await leading

    asyncio.run(main())
    assert [each["generation"] for each in journal(tmp_path) if each["event"] == "plan"] == [7, 8]
    ready = [each["ready"] for each in journal(tmp_path) if each["event"] == "workers_ready"]
    assert sum(map(len, ready)) == SHAPE.workers, "workers that preceded the leader are missing"
