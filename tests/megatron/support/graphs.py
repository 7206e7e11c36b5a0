"""The flags of a short job with CUDA graphs."""

from tests.megatron.support.guests import FLAGS

GRAPHS = "--te-rng-tracker --no-check-for-nan-in-loss-and-grad --cuda-graph-warmup-steps 1"
SHORT = f"{FLAGS} {GRAPHS} --num-layers 2 --train-iters 6 --eval-iters 0"
