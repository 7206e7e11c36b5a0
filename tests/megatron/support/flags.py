"""Megatron's flags for the models and features that several tests combine."""

SHARDED = "--use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather"
EXPERTS = """--num-experts 4 --moe-router-topk 2 --disable-bias-linear --swiglu
--moe-token-dispatcher-type alltoall --moe-router-load-balancing-type aux_loss seq_aux_loss
--moe-aux-loss-coeff 0.1 0.1 --moe-z-loss-coeff 0.01 --moe-router-score-function sigmoid
--moe-router-enable-expert-bias --moe-router-bias-update-rate 0.01"""
MTP = "--mtp-num-layers 1 --position-embedding-type rope --no-rope-fusion"
RECOMPUTED = "--recompute-granularity full --recompute-method uniform --recompute-num-layers 1"
PIPELINE = "--pipeline-model-parallel-size 2"
VIRTUAL = f"{PIPELINE} --num-layers 4 --num-layers-per-virtual-pipeline-stage 1"
TP2 = "--tensor-model-parallel-size 2"
TP3 = """--tensor-model-parallel-size 3 --hidden-size 24 --num-attention-heads 3 --kv-channels 8
--ffn-hidden-size 42 --seq-length 15 --make-vocab-size-divisible-by 1"""
"""A guest of two ranks must pad all of these sizes, and the vocabulary of 63."""
LLAMA = """--sequence-parallel --swiglu --normalization RMSNorm --qk-layernorm --disable-bias-linear
--position-embedding-type rope --no-rope-fusion --num-attention-heads 6 --group-query-attention
--num-query-groups 3"""
HABITS = "--habit=frozen_rows --habit=clipped_values --habit=own_schedule --habit=tempered_loss"
BUCKETS = f"{SHARDED} --ddp-bucket-size 2000"
MLA = """--multi-latent-attention --q-lora-rank 12 --kv-lora-rank 12 --qk-head-dim 8
--qk-pos-emb-head-dim 4 --v-head-dim 8 --qk-layernorm --sequence-parallel --normalization RMSNorm"""
FSDP = """--use-megatron-fsdp --ckpt-format fsdp_dtensor --use-distributed-optimizer
--megatron-fsdp-main-grads-dtype fp32"""
FULLY_SHARDED = f"{FSDP} --data-parallel-sharding-strategy optim_grads_params"
