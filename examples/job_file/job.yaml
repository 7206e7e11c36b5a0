# A small mixture of experts on four workers: GPUs, or CPU processes if the machine has no GPU.
job: small-moe

parallel:
  replicas: 4               # data-parallel size
  expert: 2                 # expert-parallel size, so there are two expert-parallel groups

model:
  num_layers: 2
  hidden_size: 64
  num_attention_heads: 4
  num_moe_experts: 4
  moe_ffn_hidden_size: 64
  moe_router_topk: 2
  vocab_size: 257           # 256 byte values and an end-of-document token
  megatron:                 # further fields of Megatron's TransformerConfig
    moe_aux_loss_coeff: 0.01

data:
  kind: builtin_text        # the source code of Python's standard library

train:
  steps: 12
  global_batch_size: 12
  micro_batch_size: 1
  seq_length: 32
  learning_rate: 0.003
  dtype: float32            # use bfloat16 on GPUs
