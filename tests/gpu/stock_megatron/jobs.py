"""Flags of small jobs for `pretrain_focal.py`."""

SMALL = """--num-layers 2 --hidden-size 32 --num-attention-heads 4 --seq-length 16 --vocab-size 62
--max-position-embeddings 16 --make-vocab-size-divisible-by 16 --micro-batch-size 2
--global-batch-size 8 --train-iters 6 --lr 0.01 --lr-warmup-iters 2 --eval-interval 4
--eval-iters 1 --log-interval 1 --num-workers 0 --no-one-logger
--no-gradient-accumulation-fusion"""
"""The last flag is needed wherever Apex is not installed."""

TUNED = """--bf16 --use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather
--ddp-bucket-size 5000 --hidden-dropout 0.1 --attention-dropout 0.1"""
"""What most real jobs have. The buckets are small, so that there are several."""

LOCAL_LAYERS = """--transformer-impl local --no-masked-softmax-fusion --no-persist-layer-norm
--no-rope-fusion"""
"""What Megatron needs where Transformer Engine is not installed."""
