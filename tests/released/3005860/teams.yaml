job: released-teams
cluster: {nodes: 2, devices_per_node: 2}
parallel: {tensor: 2, replicas: 2, expert: 4, context: 2, sequence_parallel: true}
model:
  num_layers: 2
  hidden_size: 8
  num_attention_heads: 2
  ffn_hidden_size: 16
  num_moe_experts: 4
  moe_ffn_hidden_size: 8
  vocab_size: 256
  megatron: {moe_layer_freq: [0, 1], moe_router_score_function: sigmoid, moe_router_enable_expert_bias: true}
data: {kind: mock}
train: {steps: 8, decay_steps: 12, global_batch_size: 4, micro_batch_size: 2, seq_length: 16, shard_optimizer: true}
checkpoint: {every_steps: 4, keep: 1}
