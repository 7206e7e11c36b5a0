# What a dry run reads from Megatron Bridge 0.8's qwen3_235b_a22b_pretrain_256gpu_gb200_fp8mx_config,
# with the GPU's peak FLOPs and a timer for checkpoints. For `benchmarks.goodput`.

job: qwen3-235b-nvl72
cluster: {nodes: 64, devices_per_node: 4}
parallel: {tensor: 1, pipeline: 8, replicas: 32}
script: {path: recipe.py, world_size: 256}
megatron:
  bridge: true
  context: 1
  expert_sizes: [32, 1]
  replicas_together: 32
  neighbors: 32
  neighbors_share_host: false
  virtual_stages: 3
  microbatch_group: 8
  cuda_graphs: full_size_only
  state_bytes: 2808323506176
  guests:
    degrees: [1]
    model: {layers: 94, expert_layers: 94, hidden: 4096, vocabulary: 151936, heads: 64,
      query_groups: 4, head_channels: 128, head_parameters: 1048576, group_parameters: 1048576,
      ffn: 12288, mlp_matrices: 3, experts: 128, experts_per_token: 8, expert_hidden: 4096,
      expert_ffn: 1536, expert_parallel: 32, alignment: 32, fp8_weights: true, gradient_bytes: 2,
      optimizer_instances: 1, untied_output: true, keeps_swiglu: true, ep_overlap: true,
      flex_dispatcher: true}
model: {peak_flops: 2500000000000000.0}
train: {steps: 50, global_batch_size: 8192, micro_batch_size: 1, seq_length: 4096,
  dtype: bfloat16}
checkpoint: {location: /checkpoints, every_seconds: auto}
