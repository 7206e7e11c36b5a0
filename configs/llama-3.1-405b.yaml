# Llama 3.1 405B on 8,192 GPUs, with the layout and batch of NVIDIA's MLPerf 5.0 run on H100s. The
# replicas form 64 context-parallel groups of two.
#
#   everstep plan configs/llama-3.1-405b.yaml --fail node0/0

job: llama-3-1-405b
cluster: {nodes: 1024, devices_per_node: 8}
parallel:
  tensor: 8
  pipeline: 8
  virtual_pipeline: 8
  replicas: 128
  context: 2
  sequence_parallel: true
  split_kv_groups: true

model:
  num_layers: 126
  hidden_size: 16384
  num_attention_heads: 128
  num_query_groups: 8
  ffn_hidden_size: 53248
  vocab_size: 128256
  rotary_base: 500000
  megatron: {rope_scaling: true}

train:
  steps: 1200000
  global_batch_size: 1536
  micro_batch_size: 1
  seq_length: 8192
  learning_rate: 0.00008
  weight_decay: 0.1
  dtype: bfloat16
  shard_optimizer: true

checkpoint: {every_seconds: auto}
