"""A job whose loss spikes in chosen iterations."""

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.megatron.support import PROGRAMS

FLAGS = SMALL, LOCAL_LAYERS, "--train-iters 14 --global-batch-size 4 --eval-iters 0 --lr 1e-3"
AFTER_TEN_STEPS = "spike.window=8", "spike.threshold=40"
SPIKY = PROGRAMS / "pretrain_spiky.py"
