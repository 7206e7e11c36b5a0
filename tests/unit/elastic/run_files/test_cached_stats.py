"""Statistics that resume from the cache equal those of a reader that starts at the beginning."""

import asyncio
import json
import threading
from types import SimpleNamespace

import pytest

from everstep.elastic.launch import metrics
from everstep.elastic.run_files import cached_stats
from everstep.elastic.run_files.cache_file import cache_path
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.status import job_status

NOW = 4100.0


@pytest.fixture(autouse=True)
def always_cached(monkeypatch):
    monkeypatch.setattr(cached_stats, "WORTH_BYTES", 0)


def plan(generation, at, slots, degrees):
    return {
        "event": "plan", "at": at, "generation": generation, "action": "REDUCE_TP",
        "reason": "a device failed, and its replica continues without it", "throughput": 0.99,
        "redone": True, "kept_samples": 60, "redone_samples": 4, "lost_steps": 0,
        "degrees": degrees, "slots": slots, "resume_step": int(at), "applies_vote": False,
        "batch_split": [], "kept_replicas": [], "moves": 0, "moved_elements": 0,
        "alternatives": [], "digest": "",
    }  # fmt: skip


def first_plan():
    slots = {
        f"replica {node} slot {slot}": f"node{node}/{slot}#1"
        for node in range(2)
        for slot in range(8)
    }
    return plan(1, 1.0, slots, [[8], [8]])


def failure(number, at, generation):
    """Yield the journal entries of a lost worker and of the recovery."""
    node, slot = number, number % 8
    member = f"node{node}/{slot}#{number + 1}"
    yield {
        "event": "failure", "at": at, "id": member, "kind": "process_exit", "severity": "transient",
        "device": f"node{node}/{slot}", "member": member, "evidence": "killed by SIGKILL",
        "signals": [], "same_as": [], "fault_at": None, "fault_phase": None, "phase": "running",
        "at_step": int(at), "placed": True, "generation": generation - 1, "detected_at": at,
        "fault": None,
    }  # fmt: skip
    yield {
        "event": "quiesce",
        "at": at + 0.01,
        "generation": generation,
        "urgent": True,
        "lost": [member],
        "awaited": 15,
        "reason": f"{member} died",
    }
    who = None if generation % 2 else member
    degrees = [[8 - generation % 2], [8]]
    yield plan(generation, at + 0.1, {f"replica {node} slot {slot}": who}, degrees)
    for phase, seconds in (("rebuild", 0.2), ("reshard", 0.3), ("resume", 0.4)):
        fields = {"generation": generation, "phase": phase, "done_at": at + seconds}
        yield {"event": "phase_done", "at": at + seconds, **fields}
    yield {"event": "running", "at": at + 0.4, "generation": generation}
    yield {"event": "resumed", "at": at + 1.0, "generation": generation, "step": int(at)}


def write(run_dir, until, loss=2.5):
    journal = [first_plan(), {"event": "unheard_of", "at": 1.5}]
    journal += [e for n in range(39) for e in failure(n, 101.5 + 100 * n, n + 2)]
    steps = [
        {"step": n, "generation": 1 + n // 100, "seconds": 1.0, "loss": loss, "at": 2.0 + n}
        | ({"valid_loss": 3.0, "valid_seconds": 0.25} if n % 70 == 0 else {})
        for n in range(4000)
    ]
    for name, lines in ("journal.jsonl", journal), ("steps.jsonl", steps):
        text = "".join(json.dumps(each) + "\n" for each in lines if each["at"] < until)
        (run_dir / name).write_text(text)


def status(run_dir):
    return job_status(CachedStats(run_dir).read(NOW), NOW, 5000)


def test_a_run_that_is_read_in_parts_has_the_same_status(tmp_path):
    for until in (1.2, 50, 201.55, 201.75, 3990, NOW):
        write(tmp_path, until)
        found = status(tmp_path)
        size = sum(each.stat().st_size for each in tmp_path.glob("*.jsonl"))
        assert CachedStats(tmp_path).cached_bytes == size
    cache_path(tmp_path, "figures").unlink()
    assert found == status(tmp_path) and found.step == 3999


@pytest.mark.parametrize(
    "change",
    [
        lambda run: write(run, 40),
        lambda run: write(run, 300, loss=1.5),
        lambda run: (run / "steps.jsonl").unlink(),
        lambda run: cache_path(run, "figures").write_bytes(
            cache_path(run, "figures").read_bytes()[:-1]
        ),
    ],
)
def test_a_cache_that_does_not_fit_is_not_used(tmp_path, change):
    write(tmp_path, 50)
    status(tmp_path)
    change(tmp_path)
    assert CachedStats(tmp_path).cached_bytes == 0


def test_the_leader_writes_it(tmp_path, monkeypatch):
    write(tmp_path, 50)
    monkeypatch.setattr(metrics, "CACHE_SECONDS", 0.001)
    monkeypatch.setattr(metrics, "FIRST_CACHE_SECONDS", 0.001)
    asked = threading.Semaphore(0)

    async def lead():
        run = SimpleNamespace(run_dir=tmp_path, logs=tmp_path, is_launched=False)
        async with metrics.ProcessMetrics(run, 0).served(lambda: NOW, lambda: not asked.release()):
            assert asked.acquire(timeout=60) and asked.acquire(timeout=60)

    asyncio.run(lead())
    assert CachedStats(tmp_path).cached_bytes
