# A complete job file, as a dry run writes it, so that loading it reads no script.
job: demo
cluster: {nodes: 2, devices_per_node: 4}
script: {path: /opt/Megatron-LM/pretrain_gpt.py, world_size: 8}
parallel: {tensor: 4, pipeline: 1, replicas: 2}
megatron:
  guests: {degrees: [1, 2, 3, 4]}
train: {steps: 60, global_batch_size: 8, micro_batch_size: 1, seq_length: 64}
