# Trains the model of my_model.py. The provider gives the architecture, and the job gives the rest.
job: custom-model

parallel:
  tensor: 2                 # the five gates are split 3 + 2 between the two ranks
  replicas: 2

model:
  provider: my_model:provider
  vocab_size: 257           # 256 byte values and an end-of-document token

data:
  kind: builtin_text        # the source code of Python's standard library

train:
  steps: 10
  global_batch_size: 8
  micro_batch_size: 4
  seq_length: 32
  learning_rate: 0.001
