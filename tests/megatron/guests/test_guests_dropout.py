"""A guest's dropout masks are as random as they should be, also after it has been restarted."""

from collections import defaultdict
from functools import partial
from itertools import combinations

import pytest
import torch

from tests.megatron.support.guests import FLAGS, degrees, run_with_guests
from tests.megatron.support.jobs import kill

RATES = {"hidden": 0.1, "attention": 0.3}
JOB = f"""{FLAGS} --tensor-model-parallel-size 3 --sequence-parallel --num-attention-heads 6
--hidden-size 96 --seq-length 63 --max-position-embeddings 63 --train-iters 6 --eval-iters 0
--hidden-dropout {RATES["hidden"]} --attention-dropout {RATES["attention"]}"""
SIGMAS = 5


def record_masks(folder):
    """A patch: a guest's ranks write down what each call of dropout keeps of a tensor of ones."""
    from everstep.trainer.features.reduced_tp.guest import GuestRank

    compute, dropout = GuestRank._compute, torch.nn.functional.dropout

    def computing(guest, progress, *args):
        masks = defaultdict(list)

        def recording(values, p, training=True, inplace=False):
            kept = dropout(torch.ones_like(values), p, training)
            masks[p].append(kept.flatten().cpu())
            return values * kept

        torch.nn.functional.dropout = recording
        compute(guest, progress, *args)
        path = folder / f"{progress.step}-{guest._assignment.place.slot}"
        torch.save({rate: torch.cat(each) for rate, each in masks.items()}, path)
        path.rename(path.with_suffix(".masks"))

    GuestRank._compute = computing


@pytest.mark.chaos
def test_masks_have_the_right_rate_and_are_independent(tmp_path):
    # The second failure restarts the guest, which must not begin with the same masks again.
    faults = [kill(1, "forward", 1), kill(4, "forward", 0, heal_at_step=0)]
    patches = [partial(record_masks, tmp_path)]
    job = run_with_guests(tmp_path, JOB, gpus=6, faults=faults, patches=patches)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [sorted(each) for each in degrees(job)[1:]] == [[2, 3], [2, 3]]
    recorded = [torch.load(file) for file in tmp_path.glob("*.masks")]
    assert len(recorded) >= 2 * 5
    for rate in RATES.values():
        masks = [each[rate] for each in recorded]
        sigma = len(masks[0]) ** -0.5
        for mask in masks:
            assert mask.unique().tolist() == pytest.approx([0, 1 / (1 - rate)])
            dropped = (mask == 0).double().mean()
            assert abs(dropped - rate) < SIGMAS * sigma * (rate * (1 - rate)) ** 0.5
        # Between steps, and between the ranks of a step.
        for pair in combinations(masks, 2):
            assert abs(torch.stack(pair).corrcoef()[0, 1]) < SIGMAS * sigma
