"""Measure the detection of stragglers and hangs, false alarms, and straggler mitigation.

    python -m benchmarks.stragglers [--parts slow clean relief bookkeeping hangs] [--trials 20]

The trials of a part run one after another in one job, each on a random slot. The detection time is
the number of steps committed between the fault and the journal entry that names the device. The
part *clean* counts false alarms, and the part *relief* measures the throughput after mitigation.

Everything runs on one core. The cores of a virtual machine can differ in speed by a third for
minutes, so a worker on the slower core would be a straggler that was not injected.
"""

from __future__ import annotations

import argparse
import os
import sys
import timeit
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from everstep.elastic.faults.campaign import InjectedFault
from everstep.elastic.protocol.journal.encoding import entry_from_json
from everstep.health.events import DeviceId
from everstep.health.stragglers import Stragglers
from everstep.trainer.operations.chaos import FORGIVING
from everstep.trainer.selftest.commands import DEMO_CONFIG, command, run_everstep, scratch_folder

Row = tuple[str, str, str, bool]
SMALL = (
    "model.num_layers=1",
    "model.hidden_size=32",
    "model.ffn_hidden_size=64",
    "train.seq_length=15",
    "train.global_batch_size=8",
    "train.micro_batch_size=8",
    "health.straggler_seconds=null",
)
WAITING = ("-c", "from benchmarks.lib.waiting_devices import main; main()")


def main() -> None:
    """Measure and print."""
    parts = {part.__name__[1:]: part for part in (_slow, _clean, _relief, _bookkeeping, _hangs)}
    parser = argparse.ArgumentParser(description="Measure the detection of stragglers and hangs.")
    parser.add_argument("--parts", nargs="+", choices=parts, default=[*parts])
    parser.add_argument(
        "--trials",
        type=int,
        default=20,
        help="Trials per fault (default: 20). The part clean runs half as many jobs.",
    )
    options = parser.parse_args()
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    with scratch_folder() as scratch:
        for name in options.parts:
            table = Table("case", "measured", "target", "")
            for *cells, is_met in parts[name](options.trials, scratch / name):
                table.add_row(*cells, "met" if is_met else "missed")
            Console().print(table)


def _grid(tensor: int, replicas: int, steps: int) -> list[str]:
    """Return the settings of a job with one node per replica."""
    sizes = {"tensor": tensor, "replicas": replicas}
    nodes = [f"cluster.nodes={replicas}", f"cluster.devices_per_node={tensor}"]
    return [*SMALL, *nodes, f"train.steps={steps}", *(f"parallel.{n}={sizes[n]}" for n in sizes)]


def _drawn(seed: int, tensor: int, replicas: int) -> tuple[dict[str, int], str]:
    replica, slot = divmod(Random(seed).randrange(tensor * replicas), tensor)
    return {"replica": replica, "slot": slot}, f"node{replica}/{slot}"


def _slow(trials: int, scratch: Path) -> Iterator[Row]:
    for factor, within, share in ((1.3, 20, 0.95), (3.0, 5, 1.0)):
        every = 2 * within + 10
        drawn = {20 + every * seed: _drawn(seed, 4, 2) for seed in range(trials)}
        faults: list[dict[str, Any]] = [
            {"at_step": at, "heal_at_step": at + within, "target": target}
            | {"kind": "slow", "args": {"factor": factor}}
            for at, (target, _) in drawn.items()
        ]
        run = run_everstep(
            DEMO_CONFIG, _grid(4, 2, 20 + every * trials), faults, scratch / f"{within}"
        )
        took, others = dict[int, int](), 0
        for entry in run.journal:
            if entry["event"] == "straggler" and entry["slowness"] > 1:
                at = max((at for at in drawn if at <= entry["step"]), default=0)
                if at and entry["device"] == drawn[at][1]:
                    took.setdefault(at, sum(line["at"] <= entry["at"] for line in run.steps) - at)
                else:
                    others += 1
        named = sum(steps <= within for steps in took.values())
        found = (
            f"{named} of {trials}, median {median(took.values() or [0]):g}; {others} wrongly named"
        )
        what = f"{factor:g} times slower: identified within {within} steps"
        yield what, found, f"{share:.0%}; 0", named >= share * trials and not others


def _clean(trials: int, scratch: Path) -> Iterator[Row]:
    alarms, jobs = 0, max(1, trials // 2)
    scratch.mkdir()
    with ExitStack() as busy:
        for _ in range(2):
            busy.enter_context(command([sys.executable, "-c", "while 1: 0"], scratch / "busy.log"))
        for seed in range(jobs):
            lost = {"at_step": 1, "kind": "sigkill", "target": _drawn(seed, 2 + seed % 2, 2)[0]}
            own = [f"train.seq_length={9 + 2 * seed}", "parallel.sequence_parallel=true"]
            settings = [*_grid(2 + seed % 2, 2, 1000), *own, "train.weights_digest_every=0"]
            run = run_everstep(DEMO_CONFIG, settings, [lost], scratch / f"{seed}")
            alarms += sum(event.get("slowness", 1) > 1 for event in run.journal)
    yield (
        f"false alarms in {jobs} x 1,000 steps, next to two busy loops",
        f"{alarms}",
        "0",
        not alarms,
    )


def _relief(_trials: int, scratch: Path) -> Iterator[Row]:
    for factor in (1.3, 3.0):
        own = [
            "train.split_batch_by=speed",
            "train.global_batch_size=64",
            "train.micro_batch_size=64",
        ]
        target = {"replica": 1, "slot": 1}
        slow = {"at_step": 12, "kind": "slow", "target": target, "args": {"factor": factor}}
        folder = scratch / f"{factor:.0f}"
        run = run_everstep(DEMO_CONFIG, [*_grid(2, 2, 45), *own], [slow], folder, program=WAITING)
        before, after = (median(s["seconds"] for s in run.steps[n : n + 10]) for n in (2, 35))
        # The slowest worker determines the speed of its replica.
        share = before / after / ((1 + 1 / factor) / 2)
        yield (
            f"{factor:g} times slower: throughput relative to the best possible",
            f"{share:.3f}",
            "0.93",
            share >= 0.93,
        )


def _bookkeeping(_trials: int, scratch: Path) -> Iterator[Row]:
    from everstep.ntp.uneven.comm.collective_log import CollectiveLog
    from everstep.ntp.uneven.comm.nccl import NcclCommunicator

    collective_log, group, found = CollectiveLog(), NcclCommunicator(None, ()), Stragglers()
    seconds = {DeviceId(0, index): 1.0 for index in range(8)}

    def step() -> None:
        """Do one step's bookkeeping of a demo worker (rounded up) and of its controller."""
        collective_log.begin_step()
        for _ in range(100):
            collective_log.add(group, None, "allreduce", 1)
            collective_log.clock.pause()
            collective_log.clock.resume()
        collective_log.clock.end()
        collective_log.clock.seconds()
        found.observe(seconds, seconds)

    run = run_everstep(DEMO_CONFIG, ["train.steps=20"], [], scratch)
    took = min(timeit.repeat(step, number=20)) / 20
    share = took / median(line["seconds"] for line in run.steps)
    yield (
        "logging 100 collectives, relative to a demo step",
        f"{took * 1e6:.0f} us, {share:.2%}",
        "0.2 %",
        share < 0.002,
    )


def _hangs(trials: int, scratch: Path) -> Iterator[Row]:
    causes = {
        "skip_collective": "mismatch",
        "stuck": "stuck",
        "sigstop": "silent",
        "partition": None,
    }
    for kind, cause in causes.items():
        faults, injected, every = [], [], 12 if cause else 45
        for seed in range(trials):
            target, device = _drawn(seed, 2, 2)
            fault: dict[str, Any] = {"at_step": 5 + every * seed, "kind": kind, "target": target}
            if cause:
                fault |= {"phase": ("forward", "backward")[seed % 2], "heal_at_step": 0}
            else:
                # The launcher may learn of steps late, and would then end the partition at once.
                fault |= {"target": {"node": target["replica"]}, "heal_at_step": 13 + every * seed}
            faults.append(fault)
            devices = [device] if cause else [device[:-1] + slot for slot in "01"]
            injected.append(InjectedFault(kind, {}, frozenset(devices)))
        own = (
            ["health.progress_floor_seconds=1"]
            if cause
            else ["store.kind=etcd", "health.lease_seconds=2"]
        )
        settings = [*_grid(2, 2, 5 + every * trials), *FORGIVING, *own]
        run = run_everstep(DEMO_CONFIG, settings, faults, scratch / kind, program=WAITING)
        current = injected[0]
        for entry in run.journal:
            current = (
                injected[entry["fault"] - 1] if entry["event"] == "fault_injected" else current
            )
            current.add(entry_from_json(entry))
            if entry["event"] == "hang" and entry["cause"] != cause:
                current.false_alarms.add(entry["cause"])
        right = [s for s in injected if s.found_at and not s.wrongly_blamed | s.false_alarms]
        took = max(((s.found_at or 0) - (s.fired_at or 0) for s in right), default=0)
        yield (
            f"{kind}: correctly identified",
            f"{len(right)} of {trials}, within {took:.1f} s",
            "all",
            len(right) == trials,
        )


if __name__ == "__main__":
    run_main(main)
