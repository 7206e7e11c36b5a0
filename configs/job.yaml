# A small GPT on two replicas of two devices each: GPUs, or processors where there are none.
#
#   everstep plan job.yaml --fail 1.0           what would follow if a device were lost
#   everstep run job.yaml --run-dir runs/mine   called again, it goes on with the job
#   everstep config                             every setting: default, meaning and bounds

job: mine

# cluster:                  # by default one node, or the nodes that Slurm or torchrun gives the job
#   spare_devices: 1        # devices that wait to take the place of lost ones

parallel:
  tensor: 2                 # devices that share a layer; a replica that loses some goes on with fewer
  pipeline: 1
  replicas: 2               # with two or more, a lost device costs no step

model:                      # names of Megatron's TransformerConfig
  num_layers: 4
  hidden_size: 128
  num_attention_heads: 8
  num_query_groups: 4
  ffn_hidden_size: 344
  vocab_size: 257           # bytes, and the end of a document

data:
  kind: builtin_text        # Python's own sources, to try things out
  # kind: megatron          # your texts: everstep data build texts/*.jsonl --out data/mine
  # path: data/mine

train:
  steps: 200
  global_batch_size: 8      # samples of a step, whatever has failed
  micro_batch_size: 4
  seq_length: 128
  learning_rate: 0.001
  dtype: float32            # on GPUs: bfloat16

checkpoint:
  every_seconds: auto       # as often as costs the least time; or every_steps: 500
  # location: s3://bucket/mine
