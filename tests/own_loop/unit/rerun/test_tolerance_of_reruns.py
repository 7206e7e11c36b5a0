"""With nondeterministic kernels and `rerun.tolerance`, no device is blamed for rounding.

Each rank is a thread with its own `Reruns`, and gives three tensors to collectives in each run.
"""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from builders import job_shape
from clusters import start

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis
from everstep.ntp.uneven.comm.partial_sums import LARGE, PartialSums
from everstep.trainer.own_loop.rerun import runtime
from everstep.trainer.own_loop.rerun.results import LocalBatchResult, StepResult

PLAN = start(job_shape(tensor=2, replicas=2)).plan
PLACES, MEMBERS = zip(*PLAN.placement, strict=True)
GROUPS = SimpleNamespace(world=SimpleNamespace(queues=True, read_together=lambda tensor: tensor))
NOISY, FAULTY = 0, 1
"""The two ranks of the first replica. The noisy one rounds differently before the other errs."""
RIGHT, WRONG = LocalBatchResult(2.0, 1.0), LocalBatchResult(200.0, 100.0)
FINE, SPIKE = StepResult((2.0, 2.0), 2.0, 1.0), StepResult((200.0, 2.0), 101.0, 50.0)

pytestmark = pytest.mark.parametrize(
    ("dtype", "tolerance", "noise"),
    [(torch.float32, 1e-2, 1e-3), (torch.float32, 1e-6, 1e-7), (torch.bfloat16, 1e-6, 2**-7)],
    ids=["within the tolerance", "float32", "bfloat16"],
)


class Rank:
    def __init__(self, number, dtype, tolerance, noise):
        self.number, self.dtype, self.noise = number, dtype, noise
        self.sums, self.runs = PartialSums(), 0
        settings, rounding = RerunConfig(tolerance=tolerance), math.sqrt(torch.finfo(dtype).eps)
        self.reruns = runtime.Reruns(
            settings, 1, rounding, PLAN, PLACES[number], GROUPS, torch.device("cpu"), self.sums
        )

    def run(self, factor=1.0):
        """In the first replica, the faulty rank multiplies its second tensor by `factor`, and the
        third tensor of both ranks depends on that."""
        self.reruns.begin(3, again=self.runs > 0)
        self.runs += 1
        random = torch.Generator().manual_seed(0)
        tensors = [torch.randn(rows, 64, generator=random) for rows in (LARGE // 64, 2, 2)]
        # As in the gradient of a normalization, the sum is zero but for rounding.
        tensors = [each - each.mean(-1, keepdim=True) for each in tensors]
        if self.number == NOISY:
            random.manual_seed(self.runs)
            tensors[0] *= 1 + self.noise * (self.runs % 2)
            tensors[1] *= 1 + self.noise * torch.randn(2, 64, generator=random)
        if self.number == FAULTY:
            tensors[1] *= factor
        if self.number in (NOISY, FAULTY):
            tensors[2] *= factor
        for each in tensors:
            self.sums.gave(each.to(self.dtype))

    def judge(self, result):
        anomaly, first = (AnomalyKind.SPIKE, WRONG) if result is SPIKE else (None, RIGHT)
        return self.reruns.judge(
            result, anomaly, in_a_row=1, local_results=(first, RIGHT), is_whole=True
        )


@pytest.fixture
def findings(monkeypatch, dtype, tolerance, noise):
    """Plays a scenario on all ranks, and returns the diagnosis and suspects that they agree on."""
    barrier, given = threading.Barrier(len(PLACES), timeout=60), {}

    def all_reduce(tensor, op=None, *, group):
        given[threading.get_ident()] = tensor.clone()
        barrier.wait()
        every = torch.stack([*given.values()])
        tensor.copy_(every.sum(0) if op is None else every.amax(0))
        barrier.wait()

    monkeypatch.setattr(runtime.dist, "all_reduce", all_reduce)

    def play(scenario):
        def on_rank(number):
            rank = Rank(number, dtype, tolerance, noise)
            finding = scenario(rank).finding
            return finding.diagnosis, rank.reruns.suspects(finding)

        with ThreadPoolExecutor(len(PLACES)) as ranks:
            (found,) = set(ranks.map(on_rank, range(len(PLACES))))
        return found

    return play


@pytest.mark.parametrize(
    ("factor", "blamed"),
    [(100.0, [FAULTY]), (math.nan, [FAULTY]), (1.0, [])],
    ids=["too large", "nan", "in nothing that ranks exchange"],
)
def test_a_transient_error_is_not_blamed_on_the_rank_that_rounds(findings, factor, blamed):
    def scenario(rank):
        rank.run(factor)
        rank.judge(SPIKE)
        rank.run()
        return rank.judge(FINE)

    assert findings(scenario) == (Diagnosis.TRANSIENT, tuple(MEMBERS[each] for each in blamed))


def test_a_persistent_error_is_not_blamed_on_the_rank_that_rounds(findings):
    def scenario(rank):
        for _ in range(2):
            rank.run(100.0)
            rank.judge(SPIKE)
        rank.run(100.0)
        return rank.reruns.compare((WRONG, RIGHT))

    assert findings(scenario) == (Diagnosis.PERSISTENT, (MEMBERS[FAULTY],))


def test_the_rank_in_which_a_small_error_first_exceeds_the_tolerance_is_not_blamed(findings):
    def scenario(rank):
        rank.run()
        if rank.number == NOISY:
            rank.sums.gave(torch.ones(4, dtype=rank.dtype) * (1 + 2 * rank.reruns._trace_tolerance))
        rank.judge(SPIKE)
        rank.run()
        if rank.number == NOISY:
            rank.sums.gave(torch.ones(4, dtype=rank.dtype))
        return rank.judge(FINE)

    assert findings(scenario) == (Diagnosis.TRANSIENT, ())
