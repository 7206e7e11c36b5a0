"""``everstep health check --network``: a job's pair test, on an idle allocation.

All nodes see the same results, so each works out the same pairs.

If most hosts fail, the switches or NCCL's settings are the likely cause. A link that fails only now
and then passes, and a single NVL72 rack tests only NVLink. Under srun, a MASTER_ADDR that is set
must name the first node.
"""

from __future__ import annotations

import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import NamedTuple

from everstep.elastic.agent.spawn import ForkServer
from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.slurm import hosts_in
from everstep.health import pair_test
from everstep.health.formatting import counted, duration
from everstep.health.hardware_probe import ProbeAbsent
from everstep.health.pair_test import Pair, PairResult, PairTest, PathKind
from everstep.health.probes.nvml import nvlink_domain
from everstep.trainer.burn_in import pair_rank
from everstep.trainer.burn_in.findings import BurnInOutcome, Finding
from everstep.trainer.burn_in.in_use import why_in_use
from everstep.trainer.burn_in.pair_rank import Timing
from everstep.trainer.burn_in.pair_spec import PairRank
from everstep.trainer.operations import node_group

CHECK = "network"
PAIR_SECONDS = 60.0
"""The time for a pair's ranks to meet, and again for their all-reduce."""
DRIVER_SECONDS = 120.0
PRELOAD = ("everstep.trainer.burn_in.all_reduce", "everstep.trainer.burn_in.admission", __name__)
_WORST_FIRST = (BurnInOutcome.WRONG, BurnInOutcome.NOT_TESTED, BurnInOutcome.HEALTHY)


class _Host(NamedTuple):
    name: str
    gpus: int = 0
    domain: str = ""
    problem: str = ""
    """Why it takes no part."""


def check_network(allocation: Allocation, port: int, say: Callable[[str], None]) -> list[Finding]:
    """Test the network with the other nodes, and return a finding for each. Raises OSError."""
    host = node_group.first_host(allocation)
    limit = node_group.JOIN_SECONDS
    say(f"Waiting up to {duration(limit)} for {allocation.nodes} nodes at {host}:{port}.")
    group = node_group.NodeGroup(allocation.node, allocation.nodes, host, port)
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        with closing(ForkServer(PRELOAD, log)) as server:
            hosts = group.all_gather("hosts", _look(server, log, allocation.node_name), limit)
            found = _Rounds(group, hosts, server, log).run(say)
        if "NCCL_DEBUG" in os.environ:
            sys.stderr.write(log.read_text(errors="replace"))
    group.leave()
    names = {node: it.name for node, it in hosts.items()}
    if len(names) < allocation.nodes and allocation.is_slurm and allocation.node == 0:
        names |= enumerate(hosts_in(os.environ["SLURM_STEP_NODELIST"]))
    silent = BurnInOutcome.WRONG, "it did not answer in time"
    return [
        Finding(CHECK, names.get(node, f"node{node}"), *found.get(node, silent))
        for node in range(allocation.nodes)
    ]


class _Rounds:
    """One node's side of the test among `hosts`. Its ranks come from `server`."""

    def __init__(
        self, group: node_group.NodeGroup, hosts: dict[int, _Host], server: ForkServer, log: Path
    ) -> None:
        self._group = group
        self._hosts = hosts
        self._server = server
        self._log = log
        domains = {node: host.domain for node, host in hosts.items() if not host.problem}
        self._test = PairTest(domains.keys(), domains)
        self._tries: dict[int, list[tuple[PathKind, int, Timing]]] = {it: [] for it in hosts}
        """Each node's partners so far, and how it has fared with them."""

    def run(self, say: Callable[[str], None]) -> dict[int, tuple[BurnInOutcome, str]]:
        """Return the outcome and its detail for each node that has stayed to the end."""
        test = self._test
        while test.pairs:
            pairs = [pair for pair in test.pairs if self._group.present.issuperset(pair)]
            say(f"Round {test.rounds + 1}: an all-reduce in {counted(len(pairs), 'pair')}.")
            test.record(self._run_round(pairs))
        verdict = test.verdict
        if verdict.outcome is pair_test.PairTestOutcome.OUTAGE:
            say("Most pairs failed, so suspect the switches or NCCL's settings, and not the hosts.")
        return {node: self._judge(node, verdict) for node in self._group.present}

    def _run_round(self, pairs: list[Pair]) -> dict[Pair, PairResult]:
        own = next((self._run_ranks(pair) for pair in pairs if self._group.node in pair), Timing())
        timings = self._group.all_gather(f"round {self._test.rounds}", own, 3 * PAIR_SECONDS)
        results = {}
        for one, other in filter(self._group.present.issuperset, pairs):
            timing = _worst([timings[one], timings[other]])
            self._tries[one].append((self._test.path, other, timing))
            self._tries[other].append((self._test.path, one, timing))
            if timing.has_run:
                gpus = self._hosts[one].gpus + self._hosts[other].gpus
                results[one, other] = PairResult(timing.seconds, timing.error, gpus)
        return results

    def _run_ranks(self, pair: Pair) -> Timing:
        host = self._hosts[self._group.node]
        ranks = [(node, gpu) for node in pair for gpu in range(self._hosts[node].gpus)]
        children = []
        for gpu in range(host.gpus):
            rank = PairRank(
                name=f"GPU {gpu} of {host.name}",
                gpu=gpu,
                rank=ranks.index((self._group.node, gpu)),
                size=len(ranks),
                rendezvous=self._group.address,
                prefix=f"round {self._test.rounds} of {pair}",
                seconds=PAIR_SECONDS,
                avoids_nvlink=self._test.avoids_nvlink,
            )
            children.append(self._server.start(pair_rank.run_rank, self._log, rank))
        deadline = time.monotonic() + 2 * PAIR_SECONDS
        timings = []
        for child in children:
            # A process that is stuck in a driver outlives its alarm.
            has_ended = wait([child.sentinel], deadline - time.monotonic())
            code = child.join() if has_ended else -signal.SIGALRM
            report = pair_rank.last_report(child.connection)
            timings.append(pair_rank.with_exit(report, code, PAIR_SECONDS))
        return _worst(timings)

    def _judge(self, node: int, verdict: pair_test.PairTestVerdict) -> tuple[BurnInOutcome, str]:
        if not self._tries[node]:
            return BurnInOutcome.NOT_TESTED, self._hosts[node].problem or "it had no partner"
        found = [self._judge_path(node, path, verdict) for path in self._test.paths_of(node)]
        outcome = min((outcome for outcome, _ in found), key=_WORST_FIRST.index)
        if node in verdict.bad_nodes:
            outcome = BurnInOutcome.WRONG if outcome is BurnInOutcome.WRONG else BurnInOutcome.SLOW
            return outcome, f"with two partners: {verdict.bad_nodes[node]}"
        return outcome, "; ".join(detail for _, detail in found)

    def _judge_path(
        self, node: int, path: PathKind, verdict: pair_test.PairTestVerdict
    ) -> tuple[BurnInOutcome, str]:
        tries = [(to, it) for over, to, it in self._tries[node] if over is path]
        if verdict.outcome is pair_test.PairTestOutcome.OUTAGE:
            # Results from before the outage no longer hold.
            tries = tries[-1:]
        if node not in verdict.bad_nodes:
            tries = [(to, it) for to, it in tries if not (it.error and to in verdict.bad_nodes)]
        if not tries:
            return BurnInOutcome.NOT_TESTED, f"it had no healthy partner over {path}"
        # A node is as good as it is with its best partner.
        partner, best = min(tries, key=lambda it: _badness(it[1]))
        with_partner = f"with {self._hosts[partner].name}"
        if path is PathKind.NVLINK:
            with_partner += " over NVLink"
        if not best.has_run:
            return BurnInOutcome.NOT_TESTED, f"{with_partner}: {best.error}"
        if best.error:
            return (
                BurnInOutcome.WRONG,
                f"{with_partner}, and the fault may be elsewhere: {best.error}",
            )
        speed = pair_rank.MESSAGE_BYTES / best.seconds / 1e9
        return BurnInOutcome.HEALTHY, f"{with_partner}, {speed:.3g} GB/s"


def _worst(timings: Iterable[Timing]) -> Timing:
    return max(timings, key=_badness)


def _badness(timing: Timing) -> tuple[bool, int, float]:
    # Of two errors, the longer is NCCL's own, and the shorter the timeout of a peer.
    return not timing.has_run, len(timing.error), timing.seconds


def _look(server: ForkServer, log: Path, name: str) -> _Host:
    """Describe this host from a child process, as a broken driver may hang."""
    child = server.start(_describe, log, name)
    with suppress(EOFError):
        if child.connection.poll(DRIVER_SECONDS):
            return _Host(*child.connection.recv())
    return _Host(name, problem="its driver fails, so run `everstep health check` there")


def _describe(parent: Connection, name: str) -> None:
    from everstep.trainer.burn_in.admission import visible_gpus

    uuids = visible_gpus()
    uses = [f"cuda:{gpu} is {why}" for gpu, why in enumerate(map(why_in_use, uuids)) if why]
    if uses or not uuids:
        parent.send(_Host(name, problem=uses[0] if uses else "torch sees no GPU"))
        return
    domain = ""
    with suppress(ProbeAbsent):
        domain = os.environ.get("EVERSTEP_NVLINK_DOMAIN") or nvlink_domain(uuids[0])
    parent.send(_Host(name, len(uuids), domain))
