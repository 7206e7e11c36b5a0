"""notify.command as a real process, under real leaders."""

import asyncio
import errno
import math
import os
import subprocess
import sys
import threading
from contextlib import suppress
from dataclasses import replace

import psutil
import pytest

from everstep.elastic.controller.base.events import Finish
from everstep.elastic.controller.controller import Controller
from everstep.elastic.launch.requests import for_store
from everstep.elastic.leader import background_writes, candidate, news, notifier
from everstep.elastic.leader.live_status import LiveStatus, read_history
from everstep.elastic.leader.notifier import Notifier, NotifySpec, tell_of_failure
from everstep.elastic.leader.notify_command import run_command, without_place_in_job
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.job import StartEntry
from everstep.elastic.protocol.journal.notices import FilesWaitNotice
from everstep.elastic.protocol.journal.requests import UpdateRequestedEntry
from everstep.elastic.protocol.keys import encode, key_of
from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.protocol.messages.requests import StoppedBy
from everstep.elastic.protocol.updates import SettingsRequested, TrialRequested
from everstep.elastic.run_files import own_errors
from everstep.elastic.run_files.notified import notify_problem
from everstep.elastic.store.memory import MemoryStore
from everstep.trainer.views.status_text import status_text
from tests.e2e.torchrun.jobs import until
from tests.integration.processes.standby import (
    TIMEOUT_SECONDS,
    Standby,
    journal,
    plant_bug,
    store_of_running_job,
)

LOG = 'echo "$EVERSTEP_EVENT $EVERSTEP_URGENCY $EVERSTEP_ITERATION" >> messages'
HANG = "sleep 600 & echo $! > pid; wait"


@pytest.fixture(autouse=True)
def quick(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(own_errors, "FIRST_PAUSE_SECONDS", 0.001)
    monkeypatch.setattr(own_errors, "LONGEST_PAUSE_SECONDS", 0.001)
    monkeypatch.setattr(notifier, "LOOK_SECONDS", 0.01)
    monkeypatch.setattr(news, "SETTLE_SECONDS", 0.0)
    monkeypatch.setattr(news, "HOLD_SECONDS", 0.0)
    monkeypatch.setattr(news, "LAST_RETRY_SECONDS", 0.0)


def spec(folder, command, seconds=600.0):
    return NotifySpec(command, seconds, "llama", folder, "/saved", 10, frozenset(), status_text)


def lines(folder, name="messages"):
    return (folder / name).read_text().splitlines() if (folder / name).exists() else []


def run(command, text="", seconds=600.0):
    return run_command(command, text, os.environ, seconds, threading.Event())


def until_gone(folder):
    def is_gone():
        with suppress(psutil.NoSuchProcess):
            return psutil.Process(int(lines(folder, "pid")[0])).status() == psutil.STATUS_ZOMBIE
        return True

    until(is_gone)


async def leader(store, folder, command, **options):
    standby = Standby(
        store,
        folder,
        agent_refuses=lambda *_: asyncio.Future(),
        notify=spec(folder, command),
        **options,
    )
    return standby, asyncio.create_task(standby.candidate.run())


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("true", ""),
        ("head -c 5000000 /dev/zero", ""),
        ("echo first; echo last >&2; exit 3", "it exited with code 3: last"),
        ("no-such-program", "it exited with code 127: "),
        ("kill -9 $$", "it was killed by signal 9"),
    ],
)
def test_a_command_need_not_read_its_input_and_its_failure_is_worded(command, problem):
    found = run(command, "x" * 1_000_000)
    assert found.startswith(problem) and bool(found) == bool(problem)


def test_the_timeout_kills_the_process_group(tmp_path):
    assert "notify.timeout_seconds" in run(HANG, seconds=0.5)
    until_gone(tmp_path)


def test_a_command_dies_with_its_controller(tmp_path):
    program = f"""import os, threading
from everstep.elastic.leader.notify_command import run_command
run_command({HANG!r}, "", os.environ, 600, threading.Event())"""
    with subprocess.Popen([sys.executable, "-c", program]) as controller:
        until(lambda: lines(tmp_path, "pid"))
        controller.kill()
    until_gone(tmp_path)


def test_a_command_may_leave_work_in_the_background(tmp_path):
    os.mkfifo("go")
    assert run("(cat go; head -c 500000 /dev/zero && echo done > messages) &") == ""
    (tmp_path / "go").write_text("")
    until(lambda: lines(tmp_path) == ["done"])


def test_the_command_gets_no_rank_and_no_place_in_an_allocation():
    kept = dict.fromkeys(("PATH", "SLURM_CONF", "SLURM_JOB_ID", "APPRISE_URLS", "RANKING"), "1")
    names = "RANK LOCAL_RANK WORLD_SIZE MASTER_ADDR SLURM_PROCID SLURM_MEM_PER_NODE PMIX_RANK"
    assert without_place_in_job(kept | dict.fromkeys(names.split(), "1")) == kept


def test_the_jobs_words_reach_the_command_only_as_data(tmp_path):
    reason = "$(touch hit) `touch hit` '; touch hit"
    tell_of_failure(spec(tmp_path, 'cat > text; echo "$EVERSTEP_SUMMARY" >> messages'), reason, 0.0)
    assert lines(tmp_path) == [f"llama: failed, action needed now. Reason: {reason}."]
    assert reason in (tmp_path / "text").read_text() and not (tmp_path / "hit").exists()


def test_a_launcher_tells_only_of_a_failure_that_is_untold(tmp_path):
    for _ in range(2):
        tell_of_failure(spec(tmp_path, LOG), "etcd is gone", 1.0)
    assert lines(tmp_path) == ["end now "]


def test_a_successor_repeats_only_the_command_that_was_cut_off(tmp_path):
    async def main():
        store = await store_of_running_job()
        first, leading = await leader(store, tmp_path, HANG)
        await first.until("took_over")
        first.candidate.stop(StopRequested("enough", "failed"))
        await asyncio.to_thread(until, lambda: lines(tmp_path, "pid"))
        leading.cancel()
        await asyncio.gather(leading, return_exceptions=True)
        for _ in range(2):
            _, leading = await leader(store, tmp_path, LOG)
            await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    asyncio.run(main())
    until_gone(tmp_path)
    assert lines(tmp_path) == ["end now "]


@pytest.mark.parametrize("place", [(candidate, "read_snapshot"), (Controller, "begin")])
def test_the_end_is_told_although_the_controller_always_raises(tmp_path, monkeypatch, place):
    async def main():
        store = await store_of_running_job()
        plant_bug(monkeypatch, *place)
        standby, leading = await leader(store, tmp_path, LOG)
        standby.candidate.stop(StopRequested("enough", "failed"))
        await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    asyncio.run(main())
    assert lines(tmp_path) == ["end now "]


def test_a_full_run_directory_is_an_alarm_and_the_end_is_still_told(tmp_path, monkeypatch):
    monkeypatch.setattr(background_writes, "END_SECONDS", 0.1)

    def full(path):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def main():
        store = await store_of_running_job()
        standby, leading = await leader(store, tmp_path, f"cat >> text; {LOG}", open_file=full)
        await asyncio.to_thread(until, lambda: lines(tmp_path))
        standby.candidate.stop(StopRequested("enough"))
        await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    asyncio.run(main())
    assert lines(tmp_path) == ["urgency now ", "end now "]
    assert "No space left on device" in (tmp_path / "text").read_text()


def test_the_end_is_told_although_the_run_directory_hangs(tmp_path, monkeypatch):
    answers = threading.Event()
    monkeypatch.setattr(notifier, "FILE_SECONDS", 0.01)
    for name in "read_history", "read_notified", "write_notified":
        monkeypatch.setattr(notifier, name, lambda *_: answers.wait())
    tell_of_failure(spec(tmp_path, LOG), "etcd is gone", 1.0)
    answers.set()
    assert lines(tmp_path) == ["end now "]


def test_a_failure_of_the_last_command_is_journaled_without_its_secrets(tmp_path):
    command = (
        "echo refused slack://T0/B0/C0 and a-very-long-token-indeed bob:hunter2 hunter2; exit 1"
    )

    async def main():
        standby, leading = await leader(await store_of_running_job(), tmp_path, command)
        standby.candidate.stop(StopRequested("enough"))
        return await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    assert asyncio.run(main()).outcome == "interrupted"
    (problem,) = {it["problem"] for it in journal(tmp_path) if it["event"] == "notify_failed"}
    assert problem.startswith("it exited with code 1: refused slack://[redacted] and ")
    assert "token" not in problem and "hunter2" not in problem
    assert notify_problem(tmp_path, 0.0).endswith(problem)


def test_a_slow_export_holds_back_the_next_export_but_no_alarm(tmp_path):
    async def main():
        now = asyncio.get_running_loop().time
        command = f'{LOG}; [ -z "$EVERSTEP_CHECKPOINT" ] || sleep 600'
        own = Notifier(spec(tmp_path, command), MemoryStore(), "job", now)
        async with own.leading(None, print):
            for step in 0, 1:
                own.listen(CheckpointEntry(at=now() + 1 + step, step=step, generation=1, bytes=1))
            await asyncio.to_thread(until, lambda: lines(tmp_path))
            own.listen(FilesWaitNotice(at=now(), problem="full", lines=1))
            await asyncio.to_thread(until, lambda: lines(tmp_path)[1:])

    asyncio.run(main())
    assert lines(tmp_path) == ["checkpoint none 1", "urgency now "]


@pytest.mark.parametrize("written", range(4))
def test_the_history_and_the_leaders_own_entries_count_once(tmp_path, written):
    saves = [CheckpointEntry(at=2 + n, step=n, generation=1, bytes=1, seconds=1) for n in range(3)]
    entries = StartEntry(at=1.0), *saves[:written]
    (tmp_path / "journal.jsonl").write_bytes(b"".join(map(encode_entry, entries)))
    live = LiveStatus("llama", None, (), 2.0)
    for entry in saves:
        live.add(entry)
    live.add_history(read_history(tmp_path, 5.0))
    assert [entry.step for entry in live.sight(5.0).checkpoints] == [0, 1, 2]


@pytest.mark.parametrize(("workers", "urgency"), [(0, "none"), (8, "now")])
def test_a_long_silence_is_an_alarm_only_while_workers_are_missing(workers, urgency):
    live = LiveStatus("llama", None, (), 1.0)
    live._stats.workers = workers
    assert live.sight(600.0).attention.urgency == "none"
    assert live.sight(7200.0).attention.urgency == urgency


def test_a_message_leaves_out_the_text_of_flags_that_megatron_does_not_know(tmp_path):
    key = "hush-" * 100
    arguments = ["--door", key, "--title", "llama-8b", "--lr-decay-style", "inverse-square-root"]
    command = 'echo "$EVERSTEP_SUMMARY" >> messages; cat >> messages'
    notify = replace(spec(tmp_path, command), name="llama-8b", arguments=arguments)

    async def main():
        store = await store_of_running_job()
        standby = Standby(store, tmp_path, agent_refuses=lambda *_: asyncio.Future(), notify=notify)
        leading = asyncio.create_task(standby.candidate.run())
        standby.candidate.stop(StopRequested(f"inverse-square-root refused {key}"))
        await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    asyncio.run(main())
    summary, *status = lines(tmp_path)
    for text in summary, " ".join(status):
        assert "inverse-square-root refused [redacted]" in text and "hush" not in text
        assert text.startswith("llama-8b")


def test_a_message_leaves_out_the_text_of_an_update_that_was_only_requested():
    live = LiveStatus("llama", None, (), 1.0)
    request = {"id": "u", "replaces_all": False, "overrides": (), "keeps_code": False}
    live.add(
        UpdateRequestedEntry(at=2.0, arguments=("--door", "hush-1"), is_dry_run=True, **request)
    )
    assert live.public("no such door: hush-1") == "no such door: [redacted]"


def test_a_command_that_is_cut_off_may_clean_up_and_is_then_killed(tmp_path):
    command = "trap 'echo clean > messages' TERM; echo $$ > pid; while :; do sleep 600 & wait; done"
    is_cut_off = threading.Event()
    thread = threading.Thread(target=run_command, args=(command, "", os.environ, 600, is_cut_off))
    thread.start()
    until(lambda: lines(tmp_path, "pid"))
    is_cut_off.set()
    thread.join()
    assert lines(tmp_path) == ["clean"]
    until_gone(tmp_path)


@pytest.mark.parametrize(
    ("rest", "seconds", "tries"),
    [("false", 600, 3), ("[ -e up ] || ! touch up", 600, 2), ("sleep 600", 0.5, 1)],
)
def test_the_last_alarm_is_repeated_after_an_error_but_not_a_timeout(
    tmp_path, rest, seconds, tries
):
    tell_of_failure(spec(tmp_path, f"{LOG}; {rest}", seconds), "etcd is gone", 1.0)
    assert lines(tmp_path) == ["end now "] * tries


@pytest.mark.parametrize(
    "finish", [Finish("halted", "asked", StoppedBy.COMMAND), Finish("saved", "SIGUSR1")]
)
def test_a_stopped_job_does_not_wait_for_the_timeout(tmp_path, monkeypatch, finish):
    monkeypatch.setattr(notifier, "HURRY_SECONDS", 0.1)

    async def main():
        own = Notifier(spec(tmp_path, HANG), MemoryStore(), "job", asyncio.get_running_loop().time)
        async with own.leading(None, print):
            await asyncio.wait_for(own.tell_end(finish, lambda: False), 60)

    asyncio.run(main())


def hear_checkpoints(own, now, steps):
    for step in steps:
        own.listen(CheckpointEntry(at=now + 1 + step, step=step, generation=1, bytes=1))


def test_a_quick_command_gets_each_of_many_checkpoints_that_come_at_once(tmp_path):
    reports = []

    async def main():
        now = asyncio.get_running_loop().time
        own = Notifier(spec(tmp_path, LOG), MemoryStore(), "job", now)
        async with own.leading(None, reports.append):
            hear_checkpoints(own, now(), range(8))
            await asyncio.to_thread(until, lambda: reports or lines(tmp_path)[7:])

    asyncio.run(main())
    assert not reports
    assert lines(tmp_path) == [f"checkpoint none {iteration}" for iteration in range(1, 9)]


def test_checkpoints_behind_a_hanging_command_are_skipped_and_reported(tmp_path):
    reports = []

    async def main():
        now = asyncio.get_running_loop().time
        own = Notifier(spec(tmp_path, HANG), MemoryStore(), "job", now)
        async with own.leading(None, reports.append):
            hear_checkpoints(own, now(), [0])
            await asyncio.to_thread(until, lambda: lines(tmp_path, "pid"))
            hear_checkpoints(own, now(), range(1, 13))
            await asyncio.to_thread(until, lambda: reports[1:])

    asyncio.run(main())
    assert [it.about for it in reports] == [
        f"the checkpoint event with iteration {n}" for n in (2, 3)
    ]
    assert "skipped" in reports[0].problem


async def tried(folder):
    await asyncio.to_thread(
        until, lambda: "notify_tried" in "".join(lines(folder, "journal.jsonl"))
    )


async def hand_in(store, folder, request):
    stored = for_store(request, folder)
    await store.put(key_of("job", stored), encode(stored))


@pytest.mark.parametrize("at_launch", [None, "echo old >> messages"])
def test_an_updated_command_gets_the_trial_and_the_end_also_from_a_successor(tmp_path, at_launch):
    async def main():
        store = await store_of_running_job()
        first, leading = await leader(store, tmp_path, at_launch)
        await first.until("took_over")
        await hand_in(store, tmp_path, SettingsRequested("a", {"notify.command": LOG}))
        await first.until("settings_changed")
        await hand_in(store, tmp_path, TrialRequested("b", "zoe"))
        await tried(tmp_path)
        leading.cancel()
        await asyncio.gather(leading, return_exceptions=True)
        second, leading = await leader(store, tmp_path, at_launch)
        await second.until("took_over")
        second.candidate.stop(StopRequested("enough", "failed"))
        await asyncio.wait_for(leading, TIMEOUT_SECONDS)
        assert not any(b"messages" in it for it in (await store.get_prefix("/")).values.values())

    asyncio.run(main())
    assert [it for it in lines(tmp_path) if it != "old"] == ["trial now ", "end now "]
    assert lines(tmp_path)[-2:] == ["trial now ", "end now "]
    # A launcher that has to tell of a failure by itself finds the command too.
    tell_of_failure(spec(tmp_path, at_launch), "etcd is gone", math.inf)
    assert lines(tmp_path).count("end now ") == 2


def test_a_trial_reports_how_the_command_fails_and_raises_no_alarm(tmp_path):
    async def main():
        store = await store_of_running_job()
        standby, leading = await leader(store, tmp_path, "echo no such channel; exit 7")
        await standby.until("took_over")
        await hand_in(store, tmp_path, TrialRequested("b", "zoe"))
        await tried(tmp_path)
        leading.cancel()
        await asyncio.gather(leading, return_exceptions=True)

    asyncio.run(main())
    assert journal(tmp_path)[-1]["problem"] == "it exited with code 7: no such channel"
    assert notify_problem(tmp_path, 0.0) is None
