# What a dry run reads from Megatron Bridge 0.8's deepseek_v3_pretrain_1024gpu_h100_fp8sc_config,
# with the GPU's peak FLOPs and a timer for checkpoints. For `benchmarks.goodput`.

job: deepseek-v3-h100
cluster: {nodes: 128, devices_per_node: 8}
parallel: {tensor: 2, pipeline: 8, replicas: 64}
script: {path: recipe.py, world_size: 1024}
megatron:
  bridge: true
  context: 1
  expert_sizes: [64, 1]
  replicas_together: 32
  neighbors: 8
  neighbors_share_host: false
  virtual_stages: 2
  microbatch_group: 8
  state_bytes: 2624098140160
  guests:
    degrees: [1, 2]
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
      sequence_parallel: true
      alignment: 128
      gradient_bytes: 2
      optimizer_bytes: 8
      optimizer_instances: 1
      untied_output: true
      recomputed_modules: [mla_up_proj, mlp]
      keeps_swiglu: true
      flex_dispatcher: true
model: {peak_flops: 989000000000000.0}
train: {steps: 50, global_batch_size: 16384, micro_batch_size: 1, seq_length: 4096,
  dtype: bfloat16}
checkpoint: {location: /checkpoints, every_seconds: auto}
