# What a dry run reads from Megatron Bridge 0.8's qwen3_30b_a3b_pretrain_64gpu_h100_fp8cs_config,
# with the GPU's peak FLOPs and a timer for checkpoints. For `benchmarks.goodput`.

job: qwen3-30b-h100
cluster: {nodes: 8, devices_per_node: 8}
parallel: {tensor: 1, pipeline: 1, replicas: 64}
script: {path: recipe.py, world_size: 64}
megatron:
  bridge: true
  context: 1
  expert_sizes: [16, 1]
  replicas_together: 16
  neighbors: 8
  neighbors_share_host: false
  cuda_graphs: transformer_engine
  state_bytes: 361290006528
  guests:
    degrees: [1]
    model: {layers: 48, expert_layers: 48, hidden: 2048, vocabulary: 151936, heads: 32,
      query_groups: 4, head_channels: 128, head_parameters: 524288, group_parameters: 524288,
      ffn: 6144, mlp_matrices: 3, experts: 128, experts_per_token: 8, expert_hidden: 2048,
      expert_ffn: 768, expert_parallel: 16, alignment: 16, fp8_weights: true, gradient_bytes: 2,
      optimizer_instances: 1, untied_output: true, keeps_swiglu: true, flex_dispatcher: true}
model: {peak_flops: 989000000000000.0}
train: {steps: 50, global_batch_size: 4096, micro_batch_size: 1, seq_length: 4096,
  dtype: bfloat16}
checkpoint: {location: /checkpoints, every_seconds: auto}
