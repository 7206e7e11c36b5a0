"""Scripts of Megatron-LM as jobs. They need its package, which .venv-conda has."""

import json
import re
from importlib.util import find_spec

import pytest
import yaml

from everstep.trainer.config.file import load
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.weights.commands import export
from everstep.trainer.weights.find_checkpoint import newest_checkpoint
from everstep.trainer.weights.sources import Saved
from tests.e2e.scripts.command import kill, run_script
from tests.e2e.scripts.focal_job import BASE, SCRIPT, STEPS
from tests.own_loop.jobs.checks import check_like_calm

pytestmark = pytest.mark.skipif(not find_spec("megatron.training"), reason="megatron-core is old")

EXACT = "--set train.dtype=float64"


@pytest.mark.chaos
def test_two_kills_change_nothing_and_it_is_a_plain_loop(tmp_path):
    own = f"""{BASE} --num-layers 2 --train-samples 96 --step-batch-size-schedule 0:2,48:4,192:8
    --lr-warmup-samples 16 --lr-decay-style cosine --min-lr 0.001 --decoupled-lr 0.03 --focus 1.5
    --weight-decay 0.1 --clip-grad 0.5 --last-words {tmp_path}/words"""
    calm = run_script(tmp_path / "calm", EXACT, SCRIPT, own)
    assert calm.exit_code == 0, calm.output
    faults = [kill(3, "backward", 1, 2), kill(8, "grad_sync", 0, 0, heal_at_step=11)]
    wide = (SCRIPT, own, "--tensor-model-parallel-size 4 --use-distributed-optimizer")
    run = run_script(tmp_path / "hit", "--nproc-per-node 8", EXACT, *wide, faults=faults)
    check_like_calm(run, calm, tolerance=1e-9, failures=2)
    assert run.steps[5]["degrees"] == [[4], [3]]
    assert [step["samples"] for step in run.steps] == [2, 2, 4, 4, 4, *[8] * 10]
    for ours, theirs in zip(run.steps, calm.steps, strict=True):
        assert ours["metrics"] == pytest.approx(theirs["metrics"], abs=1e-9)
        assert ours["tokens"] == theirs["tokens"] < 12 * ours["samples"]
    last = run.steps[-1]
    assert last["metrics"]["valid focal loss"] == pytest.approx(last["valid_loss"])
    said = json.loads((tmp_path / "words").read_text())
    assert said == [15, pytest.approx(last["metrics"]["accuracy"])]

    model = json.loads((run.directory / "model.json").read_text())
    question = json.dumps([[str(SCRIPT), *own.split()], model]).encode()
    plain = run_in_subprocess(
        "tests.own_loop.scripts.plain_loop:losses", question, list[float], "training"
    )
    assert [step["loss"] for step in run.steps] == pytest.approx(plain, abs=1e-9, rel=0)
    assert plain[0] - plain[-1] > 0.5


@pytest.mark.chaos
def test_a_run_goes_on_at_another_layout_and_not_with_other_steps(tmp_path):
    line = (SCRIPT, BASE, STEPS, f"--save {tmp_path}/s --load {tmp_path}/s --save-interval 3")
    line += ("--hidden-dropout 0.1 --attention-dropout 0.1",)
    unchecked = f"{EXACT} --set model.check=false"
    first = run_script(tmp_path, unchecked, *line)
    assert first.exit_code == 0, first.output
    wanted = [step["loss"] for step in first.steps]
    longer = run_script(tmp_path, unchecked, *line, "--train-iters 9")
    assert longer.exit_code == 2 and "or else --train-iters) to 6" in longer.output
    staged = """--tensor-model-parallel-size 2 --sequence-parallel --pipeline-model-parallel-size 2
    --num-layers-per-virtual-pipeline-stage 1 --recompute-activations --micro-batch-size 2"""
    again = run_script(tmp_path, unchecked, "--set checkpoint.from_step=2", *line, staged)
    assert again.exit_code == 0 and again.steps[3]["degrees"] == [[2, 2]], again.output
    assert [step["loss"] for step in again.steps] == pytest.approx(wanted, abs=1e-9, rel=0)


@pytest.mark.chaos
def test_megatrons_degrees_of_experts_and_context_make_a_ep_group(tmp_path):
    experts = "--num-experts 4 --disable-bias-linear --moe-aux-loss-coeff 0.1"
    line = (EXACT, "--set model.check=false", SCRIPT, BASE, experts)
    line += ("--train-iters 3 --global-batch-size 6 --micro-batch-size 1",)
    alone = run_script(tmp_path / "alone", *line)
    shared = "--expert-model-parallel-size 4 --context-parallel-size 2"
    ep_group = run_script(tmp_path / "team", *line, shared)
    assert ep_group.exit_code == 0, ep_group.output
    assert [each["teams"] for each in ep_group.journal if each["event"] == "plan"] == [[4]]
    for figure in ("loss", "grad_norm", "tokens"):
        wanted = [step[figure] for step in alone.steps]
        assert [step[figure] for step in ep_group.steps] == pytest.approx(wanted, abs=1e-9, rel=0)


@pytest.mark.chaos
def test_a_run_begins_from_a_checkpoint_of_megatrons_format(tmp_path):
    line = (EXACT, "--set model.check=false", SCRIPT, BASE, "--train-iters 1 --global-batch-size 2")
    first = run_script(tmp_path / "first", *line)
    export(first.directory, tmp_path / "out", "torch_dist", None, None)
    loading = f"--load {tmp_path}/out --finetune --lr 1e-12 --seed 5 --tensor-model-parallel-size 2"
    second = run_script(tmp_path / "second", *line, loading)
    assert second.exit_code == 0, second.output
    before, after = (Saved(newest_checkpoint(str(run.directory))) for run in (first, second))
    for spec in model_metadata(load(first.directory / "config.yaml")).tensors:
        assert (
            before.whole(spec, before.dtype) - after.whole(spec, after.dtype)
        ).abs().max() < 1e-10


LLAMA = """--swiglu --normalization RMSNorm --disable-bias-linear --position-embedding-type rope
--untie-embeddings-and-output-weights --bf16"""
MOE = f"{LLAMA} --num-experts 8 --moe-router-topk 2 --moe-grouped-gemm --moe-aux-loss-coeff 1e-2"
TAKEN = {
    "gpt-3": (
        """--attention-backend auto --weight-decay 0.1 --adam-beta2 0.95 --init-method-std 0.006
        --clip-grad 1.0 --fp16 --lr-decay-style cosine --min-lr 6e-6 --lr-warmup-fraction .001
        --lr-decay-iters 430000 --tensor-model-parallel-size 2 --pipeline-model-parallel-size 2
        --data-path web --split 949,50,1 --log-interval 100 --save-interval 10000 --save saved
        --load saved --tensorboard-dir curves""",
        {"train.warmup_steps": 430, "train.dtype": "float16", "parallel.replicas": 2},
        "--tensorboard-dir: TensorBoard logs are written to",
    ),
    "llama 3": (
        f"""{LLAMA} --use-mcore-models --group-query-attention --num-query-groups 4 --kv-channels 8
        --rotary-base 1000000 --rotary-percent 1.0 --use-rope-scaling --apply-layernorm-1p
        --attention-backend fused --decoupled-lr 5e-4 --decoupled-min-lr 4.5e-5
        --grad-reduce-in-bf16 --cross-entropy-loss-fusion --calculate-per-token-loss --manual-gc
        --empty-unused-memory-level 1 --context-parallel-size 1 --use-distributed-optimizer
        --overlap-grad-reduce --overlap-param-gather --mock-data --no-mmap-bin-files
        --no-create-attention-mask-in-dataloader --num-workers 1 --log-throughput --profile
        --ckpt-format torch_dist --distributed-timeout-minutes 60""",
        {"train.shard_optimizer": True, "train.dtype": "bfloat16", "parallel.replicas": 8},
        "--overlap-grad-reduce: Ignored",
    ),
    "mixtral": (
        f"""{MOE} --moe-router-load-balancing-type aux_loss --moe-token-dispatcher-type alltoall
        --no-masked-softmax-fusion --tensor-model-parallel-size 2 --sequence-parallel
        --expert-model-parallel-size 2
        --pipeline-model-parallel-size 2 --num-layers-per-virtual-pipeline-stage 1 --no-load-optim
        --no-load-rng --tp-comm-overlap --wandb-project moe --wandb-exp-name first""",
        {"parallel.virtual_pipeline": 2, "parallel.expert": 4, "train.wandb": True},
        "--tp-comm-overlap: Ignored",
    ),
    "deepseek": (
        f"""{MOE} --multi-latent-attention --q-lora-rank 16 --kv-lora-rank 16 --qk-head-dim 8
        --qk-pos-emb-head-dim 4 --v-head-dim 8 --qk-layernorm --moe-layer-freq [0]+[1]*4
        --moe-shared-expert-intermediate-size 16 --moe-router-score-function sigmoid
        --moe-router-enable-expert-bias --moe-router-load-balancing-type seq_aux_loss
        --moe-router-dtype fp32 --moe-permute-fusion --mtp-num-layers 1
        --recompute-granularity full --recompute-method uniform --recompute-num-layers 1
        --pipeline-model-parallel-size 2 --num-layers 5 --decoder-last-pipeline-num-layers 2""",
        {"model.recompute_granularity": "full"},
        "--moe-permute-fusion: Ignored",
    ),
    "gpt-oss": (
        """--softmax-type learnable --window-size 4,0 --window-attn-skip-freq 2 --quick-geglu
        --glu-linear-offset 1.0 --lr-decay-style WSD --lr-wsd-decay-iters 2 --async-save""",
        {"train.no_weight_decay": ["*norm*", "*bias", "*.core_attention.softmax_offset"]},
        "--async-save: Ignored",
    ),
}
REFUSED = {
    "--enable-ft-package --inprocess-restart --exit-duration-in-mins 230": "health.*",
    "--use-megatron-fsdp --use-torch-fsdp2": "--use-distributed-optimizer",
    "--hierarchical-context-parallel-sizes 1 1": "all-gathers the keys and values",
    "--optimizer sgd": "Use --optimizer adam",
    "--muon-momentum 0.5 --reset-attention-mask --img-h 3": "has no equivalent",
    "--rampup-batch-size 2 2 64": "--step-batch-size-schedule",
    "--no-such-thing": "unrecognized arguments",
    f"--load {SCRIPT.parent}": "Add --finetune",
}


@pytest.mark.chaos
@pytest.mark.parametrize("name", TAKEN)
def test_a_launch_line_becomes_a_job(tmp_path, name):
    line, settings, note = TAKEN[name]
    options = "--nproc-per-node 8 --loop everstep"
    run = run_script(tmp_path, options, SCRIPT, BASE, STEPS, line, "--dry-run")
    assert run.exit_code == 0 and re.search(note.replace(":", ".*:"), run.output), run.output
    job = yaml.safe_load(run.output[run.output.index("\njob: ") :])
    assert {key: job[key.split(".")[0]][key.split(".")[1]] for key in settings} == settings
    assert not run.directory.exists()


@pytest.mark.chaos
@pytest.mark.parametrize("line", REFUSED)
def test_each_argument_that_cannot_be_kept_is_named(tmp_path, line):
    run = run_script(tmp_path, "--dry-run --loop everstep", SCRIPT, BASE, STEPS, line)
    refusal = run.output.partition("refused: ")[2]
    assert run.exit_code == 2 and REFUSED[line] in refusal, run.output
    assert all(flag in refusal for flag in line.split() if flag.startswith("--"))


PROVIDER = """
from megatron.core.models.gpt import GPTModel, gpt_layer_specs
from megatron.training.arguments import core_transformer_config_from_args
class Mine(GPTModel): pass
def provider(pre_process=True, post_process=True):
    config = core_transformer_config_from_args(get_args())
    model = {}(config, gpt_layer_specs.get_gpt_layer_local_spec(), 80, 12)
    {}
    return model
"""


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("kind", "then", "words"),
    [
        ("GPTModel", "", "vocab_size: 80"),
        ("Mine", "", "a Mine with its own changes"),
        ("GPTModel", "model.requires_grad_(False)", "a GPTModel with its own changes"),
    ],
)
def test_a_model_provider_is_followed_or_refused(tmp_path, kind, then, words):
    text = SCRIPT.read_text().replace("callbacks=[LastWords()]", "provider")
    (tmp_path / "mine.py").write_text(PROVIDER.format(kind, then) + text)
    run = run_script(tmp_path, "--dry-run --loop everstep", tmp_path / "mine.py", BASE, STEPS)
    assert words in run.output
