# What a dry run reads from Megatron Bridge 0.8's deepseek_v3_pretrain_256gpu_gb200_fp8mx_config,
# with the GPU's peak FLOPs and a timer for checkpoints. For `benchmarks.goodput`.

job: deepseek-v3-nvl72
cluster: {nodes: 64, devices_per_node: 4}
parallel: {tensor: 1, pipeline: 4, replicas: 64}
script: {path: recipe.py, world_size: 256}
megatron:
  bridge: true
  context: 1
  expert_sizes: [64, 1]
  replicas_together: 64
  neighbors: 64
  neighbors_share_host: false
  virtual_stages: 4
  microbatch_group: 4
  why_not:
    in_place: Bridge chooses the GPU for NCCL EP before CUDA starts, unlike for alltoall
  cuda_graphs: full_size_only
  state_bytes: 2624098140160
  guests:
    degrees: [1]
    model:
      layers: 62
      expert_layers: 59
      hidden: 7168
      vocabulary: 129280
      heads: 128
      query_groups: 128
      head_channels: 160
      head_parameters: 1212416
      group_parameters: 131072
      latent_parameters: 15138816
      ffn: 18432
      mlp_matrices: 3
      experts: 256
      experts_per_token: 8
      expert_hidden: 7168
      expert_ffn: 2048
      shared_ffn: 2048
      expert_parallel: 64
      alignment: 32
      fp8_weights: true
      gradient_bytes: 2
      optimizer_bytes: 8
      optimizer_instances: 1
      untied_output: true
      recomputed_modules: [mla_up_proj]
      keeps_swiglu: true
      ep_overlap: true
      flex_dispatcher: true
model: {peak_flops: 2500000000000000.0}
train: {steps: 50, global_batch_size: 4096, micro_batch_size: 1, seq_length: 4096,
  dtype: bfloat16}
checkpoint: {location: /checkpoints, every_seconds: auto}
