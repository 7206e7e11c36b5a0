# Llama 3.1 8B on 64 GPUs, without spares. The batch has 4M tokens.
#
#   everstep simulate configs/llama-3.1-8b.yaml

job: llama-3-1-8b
cluster: {nodes: 8, devices_per_node: 8}
script:
  path: /opt/Megatron-LM/pretrain_gpt.py
  arguments: |
    --tensor-model-parallel-size 2 --sequence-parallel --tp-comm-overlap
    --num-layers 32 --hidden-size 4096 --ffn-hidden-size 14336
    --num-attention-heads 32 --group-query-attention --num-query-groups 8
    --rotary-base 500000 --use-rope-scaling --seq-length 8192 --max-position-embeddings 8192
    --normalization RMSNorm --position-embedding-type rope --swiglu --disable-bias-linear
    --untie-embeddings-and-output-weights --attention-dropout 0 --hidden-dropout 0
    --bf16 --use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather
    --train-iters 900000 --global-batch-size 512 --micro-batch-size 1 --lr 3e-4
    --tokenizer-type NullTokenizer --vocab-size 128256 --data-path /data/tokens --split 99,1,0
    --weight-decay 0.1 --eval-interval 2000 --eval-iters 10
    --save /checkpoints/llama-3.1-8b --load /checkpoints/llama-3.1-8b --save-interval 200

# `everstep megatron --dry-run` derived the rest from these flags, so `simulate` and `plan` need
# neither the script nor Megatron. Repeat the dry run if you change a flag.
  world_size: 64
parallel: {tensor: 2, pipeline: 1, replicas: 32}
megatron:
  context: 1
  replicas_together: 1
  neighbors: 2
  neighbors_share_host: false
  state_bytes: 86834675712
  guests:
    degrees: [1, 2]
    model: {layers: 32, hidden: 4096, vocabulary: 128256, heads: 32, query_groups: 8,
      head_channels: 128, head_parameters: 1048576, group_parameters: 1048576, ffn: 14336,
      mlp_matrices: 3, expert_tensor: 2, sequence_parallel: true, optimizer_instances: 1,
      untied_output: true, tp_overlap: true}
  load: {folder: /checkpoints/llama-3.1-8b}
train: {steps: 900000, global_batch_size: 512, micro_batch_size: 1, seq_length: 8192,
  dtype: bfloat16}
checkpoint: {location: /checkpoints/llama-3.1-8b, every_steps: 200}
