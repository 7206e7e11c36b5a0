"""A flipped bit in a job with optimizer shards, mirrors and a guest is traced to its rank.

The job trains a step. Then each bit is flipped in turn, and the ranks compare their state.
"""

import pytest
import torch
import torch.distributed as dist
from story import members_of, story, story_rank
from test_training_equivalence import configuration

from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.rerun.corruption import Corruption
from everstep.trainer.own_loop.step.training import Training

pytestmark = pytest.mark.chaos

OWNER, OTHER_OWNER, MIRROR = Coordinate(0, 0, 1), Coordinate(1, 0, 1), Coordinate(4, 0, 0)
GUEST = Coordinate(2, 0, 1)


def named(*places):
    return Corruption(frozenset(places), is_tied=False)


TIED = Corruption(frozenset(), is_tied=True)
FLIPS = [
    # What is hit, where, whether that is after the last update, and what all ranks conclude.
    ("shard", (), False, None),
    ("shard", (MIRROR,), True, named(MIRROR)),
    ("shard", (OWNER, OTHER_OWNER), True, named(OWNER, OTHER_OWNER)),
    # An owner and its only mirror cannot outvote each other.
    ("shard", (OWNER,), False, TIED),
    ("shard", (MIRROR,), False, TIED),
    ("shard", (OWNER, OTHER_OWNER), False, TIED),
    ("replicated moment", (GUEST,), False, named(GUEST)),
    ("replicated moment", (Coordinate(0, 0, 0),), False, named(Coordinate(0, 0, 0))),
    ("parameter", (GUEST,), False, named(GUEST)),
    ("parameter", (OWNER,), False, named(OWNER)),
    ("parameter", (MIRROR,), True, named(MIRROR)),
    ("gradient", (MIRROR,), False, TIED),
    ("replicated gradient", (GUEST,), False, named(GUEST)),
]


def flip(optimizer, what):
    sharded, replicated = (
        next(each for each in optimizer.buckets if each.is_replicated == it) for it in (False, True)
    )
    values = {
        "shard": optimizer.state.persistent[1],
        "replicated moment": optimizer.state.persistent[2][-1:],
        "parameter": sharded.parameters,
        "gradient": sharded.own_gradients,
        "replicated gradient": replicated.gradients,
    }[what]
    values[:1].view(torch.int64).bitwise_xor_(1 << 20)


def flipping_rank(rank, config, chapters):
    trainings, promote = [], Training.promote
    Training.promote = lambda training: (promote(training), trainings.append(training))
    story_rank(rank, config, chapters, None)
    (training,) = trainings
    current, world, found = training.current, training._groups.world, []
    check = current.check
    current.sync.gather_parameters()
    current.sync.begin(0)
    current.sync.forget()
    rank.meet(training._groups)
    for what, places, is_at_rest, _ in FLIPS:
        check.updated(0)
        if current.place in places:
            flip(current.held[0], what)
        if not is_at_rest:
            check.updated(0)
        claims = torch.tensor(check.claim(1), dtype=torch.float64)
        dist.all_reduce(claims, group=world)
        check.hear(claims.tolist())
        assert not (check.is_violated if "gradient" in what else check.sums_differ)
        verdict = check.find_wrong_sums() if check.sums_differ else None
        found.append(check.find() if check.is_violated else verdict)
        if current.place in places:
            flip(current.held[0], what)
    return found


def test_all_ranks_name_the_same_culprit(cluster):
    settings = configuration(2, 5, batch=5, num_layers=1).model_dump(exclude_unset=True)
    settings["train"] |= {"steps": 1, "warmup_steps": 0, "shard_optimizer": True}
    settings["sdc"] = {"every_steps": 1, "check_reduced": True}
    config = RunConfig.model_validate(settings)
    chapters = story(config, {0: (Coordinate(2, 0, 0),)})
    assert chapters[0].plan.holders == ((0, 3), (1, 4))
    for found in cluster.run(flipping_rank, len(members_of(chapters)), config, chapters):
        assert found == [verdict for *_, verdict in FLIPS]
