# Fine-tunes SmolLM2 on the conversations of chat.jsonl, on two CPU workers or GPUs.
job: chat

parallel:
  tensor: 1
  replicas: 2               # each replica has all weights and the optimizer state

model:
  hf: HuggingFaceTB/SmolLM2-135M-Instruct

checkpoint:
  initial: hf:HuggingFaceTB/SmolLM2-135M-Instruct

data:
  kind: megatron
  path: data/chat

train:
  steps: 6
  seq_length: 128           # two conversations fit into one sequence
  global_batch_size: 4      # each step trains on all eight conversations
  micro_batch_size: 2
  learning_rate: 2.0e-4
  warmup_steps: 1
  dtype: float32            # on GPUs: bfloat16
