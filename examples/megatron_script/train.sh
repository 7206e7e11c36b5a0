#!/usr/bin/env bash
# Pretrains a small Llama with Megatron-LM on two GPUs: bash train.sh CHECKOUT [everstep's options]
set -euo pipefail
megatron_lm=${1:?Give the path of a Megatron-LM checkout.}
shift
export CUDA_DEVICE_MAX_CONNECTIONS=1

model=(
  --num-layers 2 --hidden-size 64 --num-attention-heads 4
  --seq-length 32 --max-position-embeddings 32
  --swiglu --normalization RMSNorm --position-embedding-type rope --disable-bias-linear
)
training=(
  --micro-batch-size 2 --global-batch-size 8 --train-iters 10 --lr 1e-3
  --bf16 --use-distributed-optimizer
  --no-gradient-accumulation-fusion # the fusion needs Apex
)
data=(--mock-data --tokenizer-type NullTokenizer --vocab-size 255)
output=(
  --save checkpoints --load checkpoints --save-interval 100
  --log-interval 1 --eval-interval 100 --eval-iters 1
)

# Without everstep, the next line is: torchrun --nproc-per-node 2 \
everstep megatron --nproc-per-node 2 "$@" \
  "$megatron_lm/pretrain_gpt.py" "${model[@]}" "${training[@]}" "${data[@]}" "${output[@]}"
