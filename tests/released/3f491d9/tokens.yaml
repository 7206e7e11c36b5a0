job: released-tokens
cluster: {nodes: 1, devices_per_node: 1}
model:
  num_layers: 1
  hidden_size: 8
  num_attention_heads: 2
  ffn_hidden_size: 16
  check: false
  megatron: {mtp_num_layers: 1}
data: {kind: mock}
train: {steps: 8, global_batch_size: 2, micro_batch_size: 1, seq_length: 16, learning_rate: 2.0e-2, warmup_steps: 2, decay_steps: 20, dtype: float32}
checkpoint: {every_steps: 8, keep: 1}
