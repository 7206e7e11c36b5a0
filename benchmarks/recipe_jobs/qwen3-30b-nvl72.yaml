# What a dry run reads from Megatron Bridge 0.8's qwen3_30b_a3b_pretrain_32gpu_gb200_fp8cs_config,
# with the GPU's peak FLOPs and a timer for checkpoints. For `benchmarks.goodput`.

job: qwen3-30b-nvl72
cluster: {nodes: 8, devices_per_node: 4}
parallel: {tensor: 1, pipeline: 1, replicas: 32}
script: {path: recipe.py, world_size: 32}
megatron:
  bridge: true
  context: 1
  expert_sizes: [8, 1]
  replicas_together: 8
  neighbors: 8
  neighbors_share_host: false
  cuda_graphs: transformer_engine
  state_bytes: 361290006528
  guests:
    degrees: [1]
    model: {layers: 48, expert_layers: 48, hidden: 2048, vocabulary: 151936, heads: 32,
      query_groups: 4, head_channels: 128, head_parameters: 524288, group_parameters: 524288,
      ffn: 6144, mlp_matrices: 3, experts: 128, experts_per_token: 8, expert_hidden: 2048,
      expert_ffn: 768, expert_parallel: 8, alignment: 16, fp8_weights: true, gradient_bytes: 2,
      optimizer_instances: 1, untied_output: true, keeps_swiglu: true, flex_dispatcher: true}
model: {peak_flops: 2500000000000000.0}
train: {steps: 50, global_batch_size: 2048, micro_batch_size: 4, seq_length: 4096,
  dtype: bfloat16}
checkpoint: {location: /checkpoints, every_seconds: auto}
