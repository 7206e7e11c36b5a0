# Llama 3.1 8B on 64 GPUs, without spares. The batch has 4M tokens.
#
#   everstep simulate configs/llama-3.1-8b.yaml

job: llama-3-1-8b
cluster: {nodes: 8, devices_per_node: 8}
parallel:
  tensor: 2
  pipeline: 1
  replicas: 32
  sequence_parallel: true

model:
  num_layers: 32
  hidden_size: 4096
  num_attention_heads: 32
  num_query_groups: 8
  ffn_hidden_size: 14336
  vocab_size: 128256
  rotary_base: 500000
  megatron: {rope_scaling: true}

train:
  steps: 900000
  global_batch_size: 512
  micro_batch_size: 1
  seq_length: 8192
  learning_rate: 0.0003
  weight_decay: 0.1
  dtype: bfloat16
  shard_optimizer: true

checkpoint: {every_seconds: auto}
