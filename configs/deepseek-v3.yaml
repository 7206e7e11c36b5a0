# DeepSeek-V3 on 2,048 GPUs, in four expert-parallel groups. The layout is NVIDIA's for H100s, from
# the performance summary of Megatron Bridge.
#
#   everstep plan configs/deepseek-v3.yaml --fail node0/0

job: deepseek-v3
cluster: {nodes: 256, devices_per_node: 8}
parallel:
  tensor: 2
  pipeline: 8
  virtual_pipeline: 4
  replicas: 128
  expert: 64
  sequence_parallel: true

model:
  num_layers: 61
  hidden_size: 7168
  num_attention_heads: 128
  kv_channels: 64
  ffn_hidden_size: 18432
  num_moe_experts: 256
  moe_ffn_hidden_size: 2048
  moe_router_topk: 8
  vocab_size: 129280
  qk_layernorm: true
  layernorm_epsilon: 1.0e-6
  init_method_std: 0.006
  megatron:
    multi_latent_attention: true
    q_lora_rank: 1536
    kv_lora_rank: 512
    qk_head_dim: 128
    qk_pos_emb_head_dim: 64
    v_head_dim: 128
    # The first three layers are dense, and the others are MoE layers.
    moe_layer_freq: [0, 0, 0,
      1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1,
      1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1]
    moe_shared_expert_intermediate_size: 2048
    moe_router_score_function: sigmoid
    moe_router_enable_expert_bias: true
    moe_router_num_groups: 8
    moe_router_group_topk: 4
    moe_router_group_scores: 2
    moe_router_topk_scaling_factor: 2.5
    moe_router_load_balancing_type: seq_aux_loss
    moe_aux_loss_coeff: 0.0001
    mtp_num_layers: 1

train:
  steps: 235000
  global_batch_size: 15360
  micro_batch_size: 1
  seq_length: 4096
  learning_rate: 0.00022
  weight_decay: 0.1
  dtype: bfloat16

checkpoint: {every_seconds: auto}
