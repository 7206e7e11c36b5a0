# Llama 3.1 70B on 2,048 GPUs, with two spare nodes. The layout is NVIDIA's for H100s, from the
# performance summary of Megatron Bridge (25.11). The batch has 16M tokens.
#
#   everstep simulate configs/llama-3.1-70b.yaml

job: llama-3-1-70b
cluster: {nodes: 258, devices_per_node: 8, spare_devices: 16}
parallel:
  tensor: 4
  pipeline: 8
  virtual_pipeline: 5
  replicas: 64
  sequence_parallel: true
  split_kv_groups: true

model:
  num_layers: 80
  hidden_size: 8192
  num_attention_heads: 64
  num_query_groups: 8
  ffn_hidden_size: 28672
  vocab_size: 128256
  rotary_base: 500000
  megatron: {rope_scaling: true}

train:
  steps: 900000
  global_batch_size: 2048
  micro_batch_size: 1
  seq_length: 8192
  learning_rate: 0.00015
  weight_decay: 0.1
  dtype: bfloat16
  shard_optimizer: true

checkpoint: {every_seconds: auto}
