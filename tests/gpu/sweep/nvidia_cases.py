"""Shrinks the training cases of a Megatron-LM checkout's functional tests to tiny jobs.

Each keeps its script, its variables and its switches. Its sizes, data and schedule are replaced.
"""

import re
from zlib import crc32

import yaml

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS
from tests.gpu.stock_megatron.oracle import connections
from tests.gpu.sweep.catalog import FILLING_IN
from tests.gpu.sweep.jobs import ITERATIONS, OFF, TINY, Job, as_text, flags_of, parsed

CASES = "tests/functional_tests/test_cases"
SCRIPTS = {"bert": "examples/bert/pretrain_bert.py", "t5": "examples/t5/pretrain_t5.py"}
VARIABLES = "NCCL_ALGO", "NVTE_ALLOW", "NVTE_CPU", "CUBLAS"
OF_THE_SITE = """--tokenizer-model --vocab-file --merge-file --tiktoken-pattern --exit-interval
--train-samples --lr-decay-samples --lr-warmup-samples --lr-wsd-decay-samples --wandb-project
--save-retain-interval --mock-data --finetune --use-checkpoint-args --step-batch-size-schedule
--vocab-extra-ids --error-injection-rate --seed"""
"""These name NVIDIA's files and services, count in the units of a long run, or make it fail."""
NEED_HARDWARE = """--tp-comm-overlap --tp-comm-overlap-cfg --log-energy --use-fused-mhc
--attention-backend --flash-attention-version --use-transformer-engine-op-fuser
--moe-use-grouped-tensor --moe-hybridep-num-sms"""
"""These choose kernels that the emulator lacks. Megatron's defaults compute the same."""
ASYNCHRONOUS = "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm --async-strategy"
"""Only every twentieth case keeps these, since starting the savers takes longer than the job."""
WORD_PIECES = f"""--tokenizer-type BertWordPieceCase --vocab-file vocab.txt --vocab-size {OFF}
--data-path sentences --max-position-embeddings 32 --no-persist-layer-norm"""
SMALLER = """--ffn-hidden-size 64 --kv-channels 8 --num-query-groups 2 --num-experts 4
--moe-ffn-hidden-size 32 --moe-shared-expert-intermediate-size 32 --moe-latent-size 32
--moe-router-num-groups 2 --moe-router-group-topk 1 --q-lora-rank 16 --kv-lora-rank 16
--qk-head-dim 16 --qk-pos-emb-head-dim 16 --v-head-dim 16 --linear-key-head-dim 8
--linear-value-head-dim 8 --linear-num-key-heads 2 --linear-num-value-heads 4
--linear-attention-freq 2 --dsa-indexer-head-dim 16 --dsa-indexer-n-heads 2 --dsa-indexer-topk 4
--tensorboard-dir curves --lr-warmup-iters 2 --lr-decay-iters 20 --eval-global-batch-size 4
--check-weight-hash-across-dp-replicas-interval 2 --manual-gc-interval 5 --min-lr 0.0001
--num-layers-at-end-in-bf16 1 --num-layers-per-virtual-pipeline-stage 1
--num-virtual-stages-per-pipeline-rank 2 --microbatch-group-size-per-virtual-pipeline-stage 4
--moe-flex-dispatcher-backend ncclep --varlen-mock-dataset-config-json lengths.json
--max-seqlen-per-dp-cp-rank 16 --pad-packed-seq-alignment 4"""
"""The values for those flags that a case has."""
MAMBA = "--mamba-state-dim 8 --mamba-head-dim 8 --mamba-num-groups 2 --mamba-num-heads 32"
TP, PP, CP, EP, ETP = (
    "--tensor-model-parallel-size",
    "--pipeline-model-parallel-size",
    "--context-parallel-size",
    "--expert-model-parallel-size",
    "--expert-tensor-parallel-size",
)
MOST_RANKS = 4
OF_FAMILIES = {
    "bert": f"{WORD_PIECES} --seq-length 32",
    "t5": f"""{WORD_PIECES} --vocab-extra-ids 16 --seq-length {OFF} --num-layers {OFF}
--encoder-num-layers 2 --decoder-num-layers 1 --encoder-seq-length 32 --decoder-seq-length 32""",
}


def jobs_of(checkout):
    """Return the jobs by the names of their cases. Cases that shrink to the same job share it."""
    names = {}
    for path in sorted((checkout / CASES).rglob("model_config.yaml")):
        case = yaml.load(path.read_text(), yaml.CSafeLoader)
        if case.get("MODE") not in ("inference", "rl") and "--lr" in (case["MODEL_ARGS"] or ()):
            family = path.relative_to(checkout / CASES).parts[0]
            is_asynchronous = crc32(path.parent.name.encode()) % 20 == 0
            job = shrunk(case, checkout, family, is_asynchronous=is_asynchronous)
            key = str((job.script, sorted(job.flags.items()), sorted(job.variables.items())))
            names.setdefault(key, (job, []))[1].append(path.parent.name)
    return {" ".join(each): job for job, each in names.values()}


def shrunk(case, checkout, family, *, is_asynchronous):
    flags = flags_of(*(_words(name, value) for name, value in case["MODEL_ARGS"].items()))
    is_hybrid = bool({"--hybrid-layer-pattern", "--hybrid-override-pattern"} & flags.keys())
    script = SCRIPTS.get(family, "pretrain_hybrid.py" if is_hybrid else "pretrain_gpt.py")
    left_out = flags_of(TINY, OF_THE_SITE, NEED_HARDWARE, "" if is_asynchronous else ASYNCHRONOUS)
    flags = {name: values for name, values in flags.items() if name not in left_out}
    flags |= {name: values for name, values in flags_of(SMALLER).items() if name in flags}
    for name in {TP, PP, CP, EP, ETP, "--moe-router-topk", "--mtp-num-layers"} & flags.keys():
        flags[name] = [str(min(2, int(flags[name][0])))]
    ranks = _fit_ranks(flags)
    flags |= parsed(_layers(flags), _batch(flags, ranks), MAMBA * is_hybrid, _implied(flags))
    flags |= parsed(OF_FAMILIES.get(family, ""))
    variables = {it: str(each) for it, each in case["ENV_VARS"].items() if it.startswith(VARIABLES)}
    variables |= connections(*flags)
    lines = "\n".join(as_text({name: values}) for name, values in flags.items())
    return Job(lines, ranks=ranks, variables=variables, script=checkout / script)


def _words(name, value):
    if isinstance(value, bool):
        return name * value
    text = " ".join(map(str, value)) if isinstance(value, list) else str(value)
    return name + " " + re.sub(r"^\[(.*)\]$", r"\1", text)


def _size(flags, name, default=1):
    return int(flags.get(name, [default])[0])


def _fit_ranks(flags):
    """Return the number of ranks, after giving up the kinds of parallelism that need too many."""

    def ranks():
        dense = _size(flags, TP) * _size(flags, CP)
        experts = _size(flags, EP) * _size(flags, ETP, _size(flags, TP))
        instances = _size(flags, "--num-distributed-optimizer-instances")
        return max(2, _size(flags, PP) * max(dense, experts) * instances)

    if ranks() > MOST_RANKS and EP in flags:
        flags[ETP] = ["1"]
    for name in TP, PP:
        if ranks() > MOST_RANKS:
            flags[name] = ["1"]
    return ranks()


def _layers(flags):
    """Return the flags for the fewest layers that the case's pipeline allows."""
    has_stages, has_mtp = _size(flags, PP) > 1, "--mtp-num-layers" in flags
    for name in {"--hybrid-layer-pattern", "--hybrid-override-pattern"} & flags.keys():
        pattern, *heads = flags[name][0].split("/")
        kinds = "".join(dict.fromkeys(pattern.replace("|", "")))
        chunks = 2 * (1 + (pattern.count("|") > 1)) if has_stages else 1
        tiny = "/".join([("|" if "|" in pattern else "").join([kinds] * chunks), *heads])
        return f"--num-layers {OFF} {name} {tiny}"
    layers, more = 2, ""
    if "--pipeline-model-parallel-layout" in flags:
        layout = f"Et|t|t|t{'m' * has_mtp}L" if has_stages else f"Etttt{'m' * has_mtp}L"
        layers, more = 4, f"--pipeline-model-parallel-layout {layout}"
    elif "--decoder-first-pipeline-num-layers" in flags:
        layers = 4
    elif any("virtual" in name for name in flags):
        layers = 2 if "--account-for-loss-in-pipeline-split" in flags else 4
    if "--moe-layer-freq" in flags:
        more += f" --moe-layer-freq [0]+[1]*{layers - 1}"
    return f"--num-layers {layers} {more}"


def _batch(flags, ranks):
    """Two microbatches for each replica, or as many as the case groups together."""
    replicas = ranks // (_size(flags, TP) * _size(flags, PP) * _size(flags, CP))
    each = _size(flags, "--microbatch-group-size-per-virtual-pipeline-stage", 2)
    return f"--global-batch-size {replicas * each}"


def _implied(flags):
    """Return what the shrunken case needs besides."""
    needs = {
        "--async-save": "--async-ckpt-use-cpu-shm",
        "--use-varlen-dataset": f"--mock-data --data-path {OFF} --null-tokenizer-pad-id 0",
        "--dsa-indexer-topk": "--no-dsa-indexer-rotate-activation",
        "local": LOCAL_LAYERS.removeprefix("--transformer-impl local"),
        "--multi-latent-attention": "--no-rope-fusion",
        "--fim-data": FILLING_IN,
        "--lr-wsd-decay-style": f"--lr-wsd-decay-iters {ITERATIONS // 2}",
        "--fp8-format": "--seq-length 64 --max-position-embeddings 64",
        "mxfp8": "--q-lora-rank 32 --kv-lora-rank 32 --qk-pos-emb-head-dim 32 --qk-head-dim 32",
    }
    return " ".join(needs.get(word, "") for word in as_text(flags).split())
