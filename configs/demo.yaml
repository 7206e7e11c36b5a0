# A small GPT with TP=4 and DP=2. Eight CPU workers on this machine simulate two nodes.
# Run it with `everstep demo --loop everstep`.
job: demo

cluster:
  nodes: 2
  devices_per_node: 4

parallel:
  tensor: 4
  replicas: 2

model:
  num_layers: 4
  hidden_size: 128
  num_attention_heads: 16
  num_query_groups: 8
  ffn_hidden_size: 344
  vocab_size: 256

data:
  kind: builtin_text

train:
  steps: 60
  global_batch_size: 8
  micro_batch_size: 4
  seq_length: 64
  # In float64, runs with and without failures can be compared to the last digits.
  dtype: float64
  # Compare the weights of the replicas after every step.
  weights_digest_every: 1
