# Mixtral 8x7B on 64 GPUs, in two expert-parallel groups. Each GPU has one expert per layer.
#
#   everstep plan configs/mixtral-8x7b.yaml --fail node0/0

job: mixtral-8x7b
cluster: {nodes: 8, devices_per_node: 8}
parallel: {pipeline: 4, virtual_pipeline: 8, replicas: 16, expert: 8}

model:
  num_layers: 32
  hidden_size: 4096
  num_attention_heads: 32
  num_query_groups: 8
  num_moe_experts: 8
  moe_ffn_hidden_size: 14336
  moe_router_topk: 2
  vocab_size: 32000
  rotary_base: 1000000
  megatron: {moe_aux_loss_coeff: 0.01}

train:
  steps: 500000
  global_batch_size: 256
  micro_batch_size: 1
  seq_length: 4096
  learning_rate: 0.0001
  weight_decay: 0.1
  dtype: bfloat16

checkpoint: {every_seconds: auto}
