"""Jobs with train.freeze that lose and regain a worker, against one process."""

from collections import defaultdict

import pytest
import torch
from families import FAMILIES
from story import Turn, members_of, story, story_of, story_rank
from test_models import job
from test_training_equivalence import STEPS, configuration, run_story

from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.model_metadata import ModelRefused, is_named
from everstep.ntp.uneven.sync.bucket_sync import BucketSync
from everstep.ntp.uneven.sync.ddp import DdpBucket
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.own_loop.model.fit import validated_metadata
from everstep.trainer.own_loop.model.job_shape import element_bytes
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.planning.forecast import slot_bytes
from everstep.trainer.own_loop.step.training import Training

pytestmark = pytest.mark.chaos

DENSE = configuration(1, 1).model.model_dump(exclude_unset=True)
TIED = DENSE | {"untie_embeddings_and_output_weights": False}
SOME = ("embedding.*", "*.0.input_layernorm.*", "*.0.mlp.*", "*.1.*linear_qkv.weight")
FIRST_STAGE = ("embedding.*", "decoder.layers.0.*")
SHARDED = {"shard_optimizer": True, "optimizer_mirrors": 1}
JOBS = {
    "dense": (DENSE, SOME, {}, {"tensor": 2, "replicas": 2}),
    "sharded": (DENSE, SOME, SHARDED, {"replicas": 4}),
    "guest": (TIED, SOME, SHARDED, {"tensor": 2, "replicas": 5, "sequence_parallel": True}),
    "first_stage": (TIED, FIRST_STAGE, SHARDED, {"replicas": 4, "pipeline": 2}),
    "mirrored_experts": (
        FAMILIES["deepseek_v3"],
        ("embedding.*", "*attention*", "*norm*", "*.0.*", "*router*", "*experts.weight1"),
        {},
        {"tensor": 2, "replicas": 2, "expert": 4},
    ),
}


def counting_rank(rank, config, chapters):
    """The rank's reports, and what it holds and exchanges in each step."""
    seen, moved = {}, defaultdict(set)
    steps, gather, apply = BucketSync.steps, DdpBucket.start_gather, Training.apply

    def reduced(sync, sent):
        moved["reduced"] |= {each.name for each in sync.bucket.specs}
        return steps(sync, sent)

    def gathered(bucket, function):
        moved["gathered"] |= {each.name for each in bucket.specs}
        gather(bucket, function)

    def applied(training, step, vote):
        apply(training, step, vote)
        current = training.current
        buckets = [bucket for each in current.held for bucket in each.buckets]
        buffers = [flat for each in current.held for flat in each.state.persistent]
        for bucket in buckets:
            buffers += [bucket.parameters, bucket._state.buckets[0].grad_data]
        own = {n: t for e in current.held[:2] for b in e.buckets for n, t in b.tensors.items()}
        seen[step] = dict(moved) | {
            "place": current.place,
            "bytes": sum(each.untyped_storage().nbytes() for each in buffers),
            "weights": {name: each.detach().clone() for name, each in own.items()},
        }
        moved.clear()

    BucketSync.steps, DdpBucket.start_gather, Training.apply = reduced, gathered, applied
    return story_rank(rank, config, chapters, None).steps, seen


@pytest.mark.parametrize("name", JOBS)
def test_a_job_that_loses_a_worker_is_one_process_and_frozen_weights_cost_nothing(cluster, name):
    model, freeze, train, parallel = JOBS[name]
    config = job(model, train=train | {"freeze": freeze, "global_batch_size": 5}, **parallel)
    whole = job(model, train={"freeze": freeze, "global_batch_size": 5})
    lost = Coordinate(1, 0, config.parallel.tensor - 1)
    chapters = story_of(config, [Turn(0, ()), Turn(2, (lost,), inside=True), Turn(3, ())])
    ranks = cluster.run(counting_rank, len(members_of(chapters)), config, chapters)
    wanted = run_story(cluster, whole, story(whole, {}))
    for ours in (done for reports, _ in ranks for done in reports):
        theirs = wanted[ours.step].step_metrics
        assert ours.step_metrics.loss == pytest.approx(theirs.loss, abs=1e-9)
        assert ours.step_metrics.grad_norm == pytest.approx(theirs.grad_norm, rel=1e-9)

    tensors = model_metadata(config).tensors
    frozen = {each.name for each in tensors if each.is_frozen}
    first, last = (
        {seen[step]["place"]: seen[step] for _, seen in ranks if step in seen}
        for step in (0, STEPS - 1)
    )
    assert first.keys() == last.keys()
    changed = {
        name
        for place, seen in first.items()
        for name, weight in seen["weights"].items()
        if not torch.equal(weight, last[place]["weights"][name])
    }
    assert changed == {each.name for each in tensors if not is_named(each.name, freeze)}

    reduced = {name for seen in last.values() for name in seen.get("reduced", ())}
    gathered = {name for seen in last.values() for name in seen.get("gathered", ())}
    assert reduced == {each.name for each in tensors} - frozen
    assert gathered == {e.name for e in tensors if e.axis and train and e.name not in frozen}

    # What the workers hold is what the planner expects, but for DDP's padding.
    plan = chapters[0].plan
    expected = max(slot_bytes(job_shape(config), plan, element_bytes(config)).values())
    trained = config.model_copy(update={"train": config.train.model_copy(update={"freeze": ()})})
    unfrozen = max(slot_bytes(job_shape(trained), plan, element_bytes(trained)).values())
    held = max(seen["bytes"] for seen in first.values())
    assert held == pytest.approx(expected, rel=0.1) and held < 0.9 * unfrozen


@pytest.mark.parametrize(
    ("freeze", "words"),
    [
        (("embedding.*", "lm_head*"), "'lm_head\\*' matches no parameter.*model check"),
        (("*",), "matches every parameter, so nothing would be trained. Leave some"),
    ],
)
def test_patterns_that_name_nothing_or_everything_are_refused(freeze, words):
    with pytest.raises(ModelRefused, match=f"train.freeze: .*{words}"):
        validated_metadata(job(DENSE, train={"freeze": freeze}))
