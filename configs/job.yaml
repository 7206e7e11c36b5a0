# A small GPT with TP=2 and DP=2. It runs on four GPUs, or on CPUs if there are no GPUs.
#
#   everstep plan job.yaml --fail 1.0           shows what happens if a GPU fails
#   everstep run job.yaml --run-dir runs/mine   trains, or resumes if the run exists
#   everstep config                             lists every setting with its default

job: mine

# cluster:                  # the default is one node, or the nodes from Slurm or torchrun
#   spare_devices: 1        # idle GPUs that replace failed ones

parallel:
  tensor: 2                 # TP size; a replica that loses a GPU continues at a lower one
  pipeline: 1
  replicas: 2               # DP size; with two or more, a failed GPU loses no step

model:                      # the names follow Megatron's TransformerConfig
  num_layers: 4
  hidden_size: 128
  num_attention_heads: 8
  num_query_groups: 4
  ffn_hidden_size: 344
  vocab_size: 257           # 256 byte values and an end-of-document token

data:
  kind: builtin_text        # the sources of Python's standard library, for a first try
  # kind: megatron          # your data: everstep data build texts/*.jsonl --out data/mine
  # path: data/mine

train:
  steps: 200
  global_batch_size: 8      # stays the same after a failure
  micro_batch_size: 4
  seq_length: 128
  learning_rate: 0.001
  dtype: float32            # use bfloat16 on GPUs

checkpoint:
  every_seconds: auto       # picks the interval that loses the least time; or use every_steps: 500
  # location: s3://bucket/mine
