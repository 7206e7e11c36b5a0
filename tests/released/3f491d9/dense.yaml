job: released-dense
cluster: {nodes: 1, devices_per_node: 2}
parallel: {tensor: 2, replicas: 1}
model: {num_layers: 2, hidden_size: 16, num_attention_heads: 4, num_query_groups: 2, ffn_hidden_size: 16, untie_embeddings_and_output_weights: false}
data: {kind: mock}
train:
  steps: 8
  global_batch_size: 2
  micro_batch_size: 1
  seq_length: 8
  learning_rate: 2.0e-2
  warmup_steps: 2
  decay_steps: 20
  weight_decay: 0.1
  clip_grad: 0.8
  dtype: float32
  stages:
    - {from_step: 3, seq_length: 16, global_batch_size: 4, rotary_base: 50}
    - {from_step: 5, lr_decay_style: linear, decay_steps: 15}
checkpoint: {every_steps: 8, keep: 1}
