# --seed: another meaning: orders the data as in Megatron; initial weights are drawn in another way
# --overlap-grad-reduce: no meaning: everstep makes the groups, and sums gradients in float32 beside the backward pass
# --use-distributed-optimizer: another meaning: train.shard_optimizer, with a mirror of each part
# --eval-iters: another meaning: the same samples each time; the test set is not evaluated
# --log-interval: no meaning: `everstep status`, `report` and steps.jsonl have the figures of every step
# Transformer Engine is not installed: megatron-core's own layers compute
# every token weighs the same, as with --calculate-per-token-loss
job: pretrain-focal
cluster: {nodes: 1, devices_per_node: 2}
parallel: {tensor: 2, pipeline: 1, virtual_pipeline: 1, sequence_parallel: true, replicas: 1,
  context: 1, expert: 1}
script:
  path: /tmp/release/megatron/pretrain_focal.py
  arguments: [--num-layers, '2', --hidden-size, '8', --ffn-hidden-size, '16', --num-attention-heads,
    '4', --group-query-attention, --num-query-groups, '2', --swiglu, --normalization,
    RMSNorm, --disable-bias-linear, --position-embedding-type, rope, --untie-embeddings-and-output-weights,
    --hidden-dropout, '0', --attention-dropout, '0', --seq-length, '12', --max-position-embeddings,
    '12', --vocab-size, '62', --make-vocab-size-divisible-by, '16', --micro-batch-size,
    '1', --global-batch-size, '4', --train-iters, '8', --seed, '7', --lr, '0.01',
    --min-lr, '0.001', --lr-decay-style, cosine, --lr-warmup-iters, '2', --weight-decay,
    '0.1', --adam-beta2, '0.95', --clip-grad, '0.5', --tensor-model-parallel-size,
    '2', --sequence-parallel, --use-distributed-optimizer, --overlap-grad-reduce,
    --eval-interval, '4', --eval-iters, '1', --log-interval, '1', --focus, '1.5']
  world_size: 2
model: {provider: '__main__:model', vocab_size: 64, recompute_granularity: null, transformer_impl: local}
data: {kind: script}
train:
  steps: 8
  global_batch_size: 4
  batch_ramp: []
  micro_batch_size: 1
  seq_length: 12
  valid_every: 4
  valid_samples: 4
  learning_rate: 0.01
  min_learning_rate: 0.001
  warmup_steps: 2
  decay_steps: 8
  lr_decay_style: cosine
  lr_wsd_decay_style: exponential
  schedule_by_samples: true
  parameter_groups: []
  weight_decay: 0.1
  adam_beta1: 0.9
  adam_beta2: 0.95
  adam_epsilon: 1.0e-08
  clip_grad: 0.5
  seed: 7
  dtype: float32
  shard_optimizer: false
  tensorboard: false
  wandb: false
checkpoint: {}
