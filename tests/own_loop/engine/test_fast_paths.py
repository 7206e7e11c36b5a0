"""With Transformer Engine installed, a job takes the fast paths by default, and stays correct."""

import json
import os
from contextlib import nullcontext
from functools import partial

import pytest
import torch

from everstep.trainer.own_loop.step.loop import StepLoop
from tests.emulator.forking import call
from tests.own_loop.cuda.jobs import STEPS, check_survives, kill, run_on_gpus
from tests.own_loop.cuda.one_rank import first_rank, job_with_metadata, losses_of
from tests.support.launcher import shape
from tests.unit.families import FAMILIES, OTHERS

pytestmark = pytest.mark.chaos

MODEL = {"num_layers": 2, "hidden_size": 32, "num_attention_heads": 4}
OWN_KERNELS = ("deepseek_v3", "deepseek_v2_lite", "gpt_oss", "gemma_2", "hybrid")
TWO_ROTARY_TABLES = ("gemma_3", "olmo_3")


def chosen(job):
    config = first_rank(*job).config
    return config.transformer_impl, config.cross_entropy_loss_fusion


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ("transformer_engine", True)),
        ({"transformer_impl": "local"}, ("local", False)),
        ({"megatron": {"cross_entropy_loss_fusion": False}}, ("transformer_engine", False)),
    ],
)
def test_explicit_settings_win_over_the_defaults(settings, expected):
    assert call(chosen, job_with_metadata(MODEL | settings), transformer_engine=True) == expected


def beside_local_layers(job, local):
    found = []
    for each in (job, local):
        model = first_rank(*each)
        (losses := losses_of(model)).sum().backward()
        found.append((losses.cpu(), model.embedding.word_embeddings.weight.main_grad.cpu()))
    for ours, theirs in zip(*found, strict=True):
        assert (ours - theirs).norm() < 0.05 * theirs.norm()
    return chosen(job)[0]


@pytest.mark.parametrize(
    "family",
    [name for name, model in (FAMILIES | OTHERS).items() if "provider" not in model],
)
def test_the_default_layers_compute_what_the_local_ones_do(family):
    model = (FAMILIES | OTHERS)[family] | {"kv_channels": 8}
    jobs = job_with_metadata(model), job_with_metadata(model | {"transformer_impl": "local"})
    layers = call(beside_local_layers, *jobs, transformer_engine=True)
    assert layers == (
        "local" if family in OWN_KERNELS + TWO_ROTARY_TABLES else "transformer_engine"
    )


@pytest.mark.parametrize("family", TWO_ROTARY_TABLES)
def test_the_engine_computes_windows_with_their_own_rope(family):
    model = OTHERS[family] | {"kv_channels": 8}
    jobs = [
        job_with_metadata(model | {"transformer_impl": n}) for n in ("transformer_engine", "local")
    ]
    assert call(beside_local_layers, *jobs, transformer_engine=True) == "transformer_engine"


def watch_engine(folder):
    """A patch. To count the casts, a copy in bfloat16 stands in for a layer's cached FP8
    weight. Each worker notes its steps, casts and the kernels of its attention in `folder`."""

    def note(*event):
        with (folder / f"{os.getpid()}.events").open("a") as file:
            print(json.dumps(event), file=file)

    def watch(loop, *args, begin=StepLoop.__init__):
        import transformer_engine.pytorch as engine

        def cached(layer, hidden, is_first_microbatch, forward=engine.Linear.forward):
            assert is_first_microbatch is False, "None has no cache, and True overwrites gradients"
            step = loop._worker.machine.session.step
            note("hit" if "copy" in layer._fp8_workspaces else "cast", step)
            copy = layer._fp8_workspaces.setdefault("copy", layer.weight.detach().clone())
            assert torch.equal(copy, layer.weight), "the cached weight is stale"
            return forward(layer, hidden, is_first_microbatch=is_first_microbatch)

        def attend(core, *args, forward=engine.DotProductAttention.forward, **kwargs):
            if core.deterministic and core.fused_attention.deterministic:
                note("deterministic", loop._worker.machine.session.step)
            return forward(core, *args, **kwargs)

        engine.Linear.forward, engine.DotProductAttention.forward = cached, attend
        engine.fp8_autocast = lambda **_: nullcontext()
        begin(loop, *args)

    StepLoop.__init__ = watch


def test_fp8_weights_are_cast_once_in_each_run_and_a_nan_is_traced_to_its_gpu(tmp_path):
    settings = (
        *shape(tensor=2, replicas=2),
        f"model={json.dumps(MODEL | {'transformer_impl': 'transformer_engine', 'check': False})}",
        "model.megatron={fp8: hybrid, fp8_recipe: tensorwise}",
        *("train.dtype=bfloat16", "train.micro_batch_size=2", "train.shard_optimizer=true"),
        *("train.valid_every=3", "train.valid_samples=4", f"data.valid={__file__}"),
    )
    nan = {"at_step": 1, "target": {"replica": 0, "slot": 1}, "kind": "nan_loss"}
    patches = (partial(watch_engine, tmp_path),)
    run = run_on_gpus(tmp_path, settings, [nan, kill()], transformer_engine=True, patches=patches)
    assert run.exit_code == 0 and len(run.steps) == STEPS, run.output
    assert len([each for each in run.summary["failures"] if each["action"]]) == 1, run.output
    assert [(each["step"], each["device"]) for each in run.summary["anomalies"]] == [(1, "node0/1")]
    workers = [
        [*map(json.loads, each.read_text().splitlines())] for each in tmp_path.glob("*.events")
    ]
    events = max(workers, key=len)
    # Two layers have two such linear layers each, and a replica has two microbatches.
    assert events.count(["cast", 1]) == events.count(["hit", 1]) == 2 * 4
    assert events.count(["cast", STEPS - 1]) == 2 * 4, "once to validate, and once to train"
    assert {step for what, step in events if what == "deterministic"} == {1}


def trace_of_a_healthy_rank(job):
    from everstep.ntp.uneven.comm.partial_sums import PartialSums

    def gather(gathered, own, group):
        """As StableGroup does."""
        if group.sums is not None:
            group.sums.gave(own)
        gathered.copy_(own.repeat(2, 1))

    model = first_rank(*job, tensor=2, active=(0, 1))
    model.slot.group.sums = sums = PartialSums()
    torch.distributed.all_gather_into_tensor = gather
    tokens = torch.full((1, 16), 255, device="cuda")
    model(tokens, None, None, labels=tokens)
    return sums.trace()


def test_a_rank_without_the_target_does_not_look_faulty_in_the_fused_cross_entropy():
    trace = call(trace_of_a_healthy_rank, job_with_metadata(MODEL), transformer_engine=True)
    assert trace.samples and trace.first_not_finite() is None


@pytest.mark.parametrize(
    "layout",
    [
        shape(tensor=3, replicas=2, sequence_parallel=True, split_kv_groups=True),
        shape(tensor=2, pipeline=2, virtual_pipeline=2, replicas=2),
    ],
    ids=["cut KV groups", "interleaved pipeline"],
)
def test_a_job_in_bfloat16_survives_a_kill_with_the_default_kernels(tmp_path, layout):
    settings = (*layout, "train.dtype=bfloat16", "model.num_layers=4", "train.micro_batch_size=2")
    check_survives(tmp_path, settings, kill(), tolerance=0.02, transformer_engine=True)
