"""A small job for each kind of parallelism."""

from dataclasses import dataclass

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, TUNED

EXPERTS = """--num-experts 4 --disable-bias-linear --moe-token-dispatcher-type alltoall --swiglu
--moe-aux-loss-coeff 0.01 --moe-router-score-function sigmoid --moe-router-enable-expert-bias
--moe-router-dtype fp32 --moe-grouped-gemm"""


@dataclass(frozen=True)
class Layout:
    flags: str
    ranks: int = 4
    transformer_engine: bool = True
    in_ci: bool = False


LAYOUTS = {
    "DP2": Layout(TUNED, ranks=2),
    "TP2 x DP2": Layout(f"{TUNED} --tensor-model-parallel-size 2 --sequence-parallel"),
    "virtual stages": Layout(
        f"{TUNED} --num-layers 4 --pipeline-model-parallel-size 2 "
        "--num-layers-per-virtual-pipeline-stage 1",
        in_ci=True,
    ),
    "CP2": Layout(f"{TUNED} --context-parallel-size 2"),
    "one expert-parallel group": Layout(
        f"{TUNED} {EXPERTS} --expert-model-parallel-size 2", ranks=2
    ),
    "two expert-parallel groups": Layout(f"{TUNED} {EXPERTS} --expert-model-parallel-size 2"),
    "two optimizer instances": Layout(f"{TUNED} --num-distributed-optimizer-instances 2"),
    "no distributed optimizer": Layout(f"--bf16 {EXPERTS}", ranks=2),
    "float16 with overflows": Layout(
        "--fp16 --initial-loss-scale 1048576 --loss-scale-window 2 --hysteresis 1 --train-iters 8",
        ranks=2,
    ),
    "float32": Layout("--use-distributed-optimizer", ranks=2),
    "local layers": Layout(f"{TUNED} {LOCAL_LAYERS}", ranks=2, transformer_engine=False),
    "local layers in float32": Layout(LOCAL_LAYERS, ranks=2, transformer_engine=False),
}
