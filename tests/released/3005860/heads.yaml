job: released-heads
cluster: {nodes: 2, devices_per_node: 2}
parallel: {tensor: 2, replicas: 2, split_kv_groups: true}
model: {num_layers: 1, hidden_size: 16, num_attention_heads: 4, num_query_groups: 1, ffn_hidden_size: 24, vocab_size: 256}
data: {kind: mock}
train: {steps: 8, decay_steps: 12, global_batch_size: 7, micro_batch_size: 1, seq_length: 16, batch_tolerance: 0.2}
checkpoint: {every_steps: 4, keep: 1}
