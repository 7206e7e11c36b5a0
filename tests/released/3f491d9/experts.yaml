job: released-experts
cluster: {nodes: 1, devices_per_node: 2}
parallel: {tensor: 1, replicas: 2, expert: 2}
model:
  num_layers: 2
  hidden_size: 8
  num_attention_heads: 2
  ffn_hidden_size: 16
  num_moe_experts: 4
  moe_ffn_hidden_size: 8
  megatron: {moe_layer_freq: [0, 1], moe_router_score_function: sigmoid, moe_router_enable_expert_bias: true, moe_shared_expert_intermediate_size: 8}
data: {kind: mock}
train: {steps: 8, global_batch_size: 4, micro_batch_size: 1, seq_length: 16, learning_rate: 2.0e-2, warmup_steps: 2, decay_steps: 16, lr_decay_style: WSD, lr_wsd_decay_steps: 6, weight_decay: 0.1, dtype: float32, shard_optimizer: true}
checkpoint: {every_steps: 8, keep: 1}
