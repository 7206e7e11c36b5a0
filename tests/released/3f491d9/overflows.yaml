job: released-overflows
cluster: {nodes: 1, devices_per_node: 1}
model: {num_layers: 1, hidden_size: 8, num_attention_heads: 2, ffn_hidden_size: 16}
data: {kind: mock}
train: {steps: 8, global_batch_size: 2, micro_batch_size: 2, seq_length: 16, dtype: float16, initial_loss_scale: 1048576, loss_scale_window: 6, learning_rate: 1.0e-2, decay_steps: 20}
checkpoint: {every_steps: 8, keep: 1}
