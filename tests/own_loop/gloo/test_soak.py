"""A worker that survives 100 generations does not accumulate descriptors, threads or memory.

The real planner, worker and step loop run. A lost worker closes its connections in the middle of a
step. `tests/own_loop/jobs/test_soak_jobs.py` does the same with whole jobs and SIGKILL.
"""

import gc
import weakref

import pytest
import torch
from harness import Cluster
from soak import DENSE, JOBS, soak, usage
from story import story, story_rank
from test_process_groups import LAYOUTS

from everstep.ntp.layout.groups import GroupAxis
from everstep.ntp.uneven.comm.communicator import GroupAborted
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.step.training import Training

pytestmark = pytest.mark.chaos


@pytest.mark.parametrize("name", JOBS)
def test_100_generations_leak_nothing(cluster: Cluster, name):
    soak(cluster, JOBS[name])


def test_the_soak_has_every_kind_of_group():
    assert {axis for job in JOBS.values() for axis in job.groups} == set(GroupAxis)


def pending_work_rank(rank):
    groups, store = rank.groups(), rank.store()
    descriptors = usage().descriptors
    rank.adopt(groups, LAYOUTS[0], LAYOUTS[0].slots()[rank.rank], store=store)
    tensor = torch.zeros(4)
    storage = weakref.ref(tensor.untyped_storage())
    pending = groups.world.recv([tensor], (rank.rank + 1) % rank.size, 0)
    del tensor
    store.set(f"posted {rank.rank}", "")
    store.wait([f"posted {each}" for each in range(rank.size)])
    groups.close()
    assert usage().descriptors == descriptors
    assert storage() is None
    with pytest.raises(GroupAborted, match="world group of this operation was closed"):
        pending.wait()


def test_a_pending_operation_does_not_keep_a_closed_group_alive(cluster: Cluster):
    cluster.run(pending_work_rank, 4)


def released_rank(rank, config):
    trainings, promote = [], Training.promote

    def promote_and_keep(training):
        promote(training)
        trainings.append(training)

    Training.promote = promote_and_keep
    gc.disable()
    story_rank(rank, config, story(config, {}), None)
    (training,) = trainings
    (optimizer,) = training.current.held
    buffers = optimizer.state.master, optimizer.buckets[0].gradients
    held = [weakref.ref(each.untyped_storage()) for each in buffers]
    held.append(weakref.ref(training.current.chunks[0].rotary_pos_emb))
    del optimizer, buffers
    training.release()
    return [each() is not None for each in held]


def test_released_state_is_freed_at_once_also_with_recomputation(cluster: Cluster):
    config = RunConfig.model_validate(
        {
            "model": DENSE | {"recompute_granularity": "full"},
            "parallel": {"tensor": 1, "replicas": 1},
            "data": {"kind": "text", "path": __file__},
            "train": {"steps": 1, "global_batch_size": 4, "micro_batch_size": 4, "seq_length": 8},
        }
    )
    assert cluster.run(released_rank, 1, config) == [[False, False, False]]
