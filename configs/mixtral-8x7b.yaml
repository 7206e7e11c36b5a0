# Mixtral 8x7B on 64 GPUs, in two expert-parallel groups. Each GPU has one expert per layer.
#
#   everstep plan configs/mixtral-8x7b.yaml --fail node0/0

job: mixtral-8x7b
cluster: {nodes: 8, devices_per_node: 8}
script:
  path: /opt/Megatron-LM/pretrain_gpt.py
  arguments: |
    --expert-model-parallel-size 8 --moe-token-dispatcher-type alltoall --moe-grouped-gemm
    --pipeline-model-parallel-size 4 --num-virtual-stages-per-pipeline-rank 8
    --num-layers 32 --hidden-size 4096 --ffn-hidden-size 14336
    --num-attention-heads 32 --group-query-attention --num-query-groups 8
    --num-experts 8 --moe-router-topk 2 --moe-aux-loss-coeff 0.01
    --rotary-base 1000000 --seq-length 4096 --max-position-embeddings 4096
    --normalization RMSNorm --position-embedding-type rope --swiglu --disable-bias-linear
    --untie-embeddings-and-output-weights --attention-dropout 0 --hidden-dropout 0
    --bf16 --use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather
    --train-iters 500000 --global-batch-size 256 --micro-batch-size 1 --lr 1e-4
    --tokenizer-type NullTokenizer --vocab-size 32000 --data-path /data/tokens --split 99,1,0
    --weight-decay 0.1 --eval-interval 2000 --eval-iters 10
    --save /checkpoints/mixtral-8x7b --load /checkpoints/mixtral-8x7b --save-interval 500

# `everstep megatron --dry-run` derived the rest from these flags, so `simulate` and `plan` need
# neither the script nor Megatron. Repeat the dry run if you change a flag.
  world_size: 64
parallel: {tensor: 1, pipeline: 4, replicas: 16}
megatron:
  context: 1
  expert_sizes: [8, 1]
  replicas_together: 8
  virtual_stages: 8
  microbatch_group: 4
  state_bytes: 555623645184
  guests:
    degrees: [1]
    model: {layers: 32, expert_layers: 32, hidden: 4096, vocabulary: 32000, heads: 32,
      query_groups: 8, head_channels: 128, head_parameters: 1048576, group_parameters: 1048576,
      ffn: 14336, mlp_matrices: 3, experts: 8, experts_per_token: 2, expert_hidden: 4096,
      expert_ffn: 14336, expert_parallel: 8, optimizer_instances: 1, untied_output: true}
  load: {folder: /checkpoints/mixtral-8x7b}
train: {steps: 500000, global_batch_size: 256, micro_batch_size: 1, seq_length: 4096,
  dtype: bfloat16}
checkpoint: {location: /checkpoints/mixtral-8x7b, every_steps: 500}
