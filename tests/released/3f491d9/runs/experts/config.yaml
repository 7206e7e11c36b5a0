job: released-experts
cluster:
  nodes: 1
  devices_per_node: 2
  spare_devices: 0
  tensor_across_nodes: null
  placement: spread
  least_gain: 0.02
  start_timeout_seconds: null
  return_timeout_seconds: null
  device_memory_bytes: 0
  share_gpus: null
  network: null
  snapshot_network: null
parallel:
  tensor: 1
  pipeline: 1
  virtual_pipeline: 1
  sequence_parallel: false
  split_kv_groups: false
  replicas: 2
  min_replicas: 1
  max_replicas: null
  context: 1
  expert: 2
  expert_atoms: null
script:
  path: null
  arguments: []
  module: null
  wrapper: []
  is_program: false
  numa_binding: null
  world_size: 0
  loop: everstep
  fallback: false
  calls_pretrain: null
megatron:
  protection: auto
  resume_arguments: null
  recovery: auto
  warm_up: imports
  snapshots: true
  stateless_saves: false
  max_snapshot_overhead: auto
  damaged_replicas: auto
  network_gbps: 400.0
  facts_from: read
  bridge: false
  context: 1
  expert_sizes: []
  replicas_together: 1
  adjacent_replicas: 0
  neighbors: 0
  neighbors_share_host: false
  virtual_stages: 1
  microbatch_group: 0
  modules: []
  why_no_hooks: null
  error_with_hooks: null
  why_not_fewer: null
  why_not_in_place: null
  why_exact_batch: null
  why_no_recomputation: null
  cuda_graphs: null
  why_no_skips: null
  skips_count_from: 1
  why_no_snapshots: null
  sign_of_trouble: null
  state_bytes: 0
  guests:
    why_not: null
    degrees: []
    why_no_other_degrees: null
    why_same_stages: null
    model: null
  load:
    folder: null
    non_persistent: null
    step: null
    finetune: false
    iteration: null
    pretrained: null
    resets: []
  plain_save: null
  resumes_by_itself: false
model:
  provider: null
  hf: null
  hf_config: null
  megatron:
    moe_layer_freq:
    - 0
    - 1
    moe_router_score_function: sigmoid
    moe_router_enable_expert_bias: true
    moe_shared_expert_intermediate_size: 8
  check: true
  num_layers: 2
  hidden_size: 8
  num_attention_heads: 2
  num_query_groups: null
  kv_channels: null
  ffn_hidden_size: 16
  num_moe_experts: 4
  moe_ffn_hidden_size: 8
  moe_router_topk: 2
  vocab_size: 256
  gated_linear_unit: true
  activation: silu
  add_bias_linear: false
  normalization: RMSNorm
  layernorm_epsilon: 1.0e-05
  qk_layernorm: false
  rotary_base: 10000
  rotary_percent: 1.0
  hidden_dropout: 0.0
  attention_dropout: 0.0
  untie_embeddings_and_output_weights: true
  make_vocab_size_divisible_by: null
  padded_vocab_size: null
  recompute_granularity: null
  transformer_impl: null
  init_method_std: 0.02
  peak_flops: null
data:
  kind: mock
  path: null
  verbatim: false
  blend: []
  split: 1,0,0
  valid: null
  cache: null
  leave_out: []
train:
  steps: 8
  global_batch_size: 4
  batch_ramp: []
  batch_tolerance: 0.0
  micro_batch_size: 1
  fixed_microbatches: null
  split_batch_by: degree
  seq_length: 16
  document_masking: false
  stages: []
  valid_every: null
  valid_samples: 64
  learning_rate: 0.02
  min_learning_rate: null
  warmup_steps: 2
  decay_steps: 16
  lr_decay_style: WSD
  lr_wsd_decay_steps: 6
  lr_wsd_decay_style: exponential
  schedule_by_samples: false
  schedule_follows_ramp: false
  revision: 2
  parameter_groups: []
  weight_decay: 0.1
  no_weight_decay:
  - '*norm*'
  - '*bias'
  freeze: []
  adam_beta1: 0.9
  adam_beta2: 0.95
  adam_epsilon: 1.0e-08
  clip_grad: 1.0
  max_skipped_updates: 20
  seed: 1234
  dtype: float32
  initial_loss_scale: 65536.0
  min_loss_scale: 1.0
  loss_scale_window: 1000
  hysteresis: 2
  shard_optimizer: true
  optimizer_mirrors: 1
  gradient_bucket_bytes: 4194304
  reshard_chunk_bytes: 16777216
  tensorboard: false
  wandb: false
  weights_digest_every: 100
checkpoint:
  location: checkpoints
  initial: null
  initial_may_differ: []
  every_steps: 8
  every_seconds: null
  keep: 1
  keep_every: null
  ignore: []
  from_step: null
  new_stage: false
  timeout_seconds: 600.0
  retry_after_failure: true
  alarm_after: 3
  grace_seconds: 60.0
  read: once
  local:
    directory: null
    every_steps: null
    every_seconds: 30.0
    keep: 2
rerun:
  mode: validate_results
  tolerance: null
  transients_before_report: 3
  transient_window_seconds: 86400.0
  on_correct_result: null
  on_undecided: continue
  max_skips: 16
  rollback_steps: 1
  max_rollbacks: 3
  rollback_window_steps: 1000
  enabled: true
spike:
  rule: robust
  threshold: 6.0
  window: 256
  patience: 3
sdc:
  every_steps: 10
  check_reduced: false
  on_tie: restore
health:
  spawn_timeout_seconds: 120.0
  heartbeat_seconds: 1.0
  heartbeat_timeout_seconds: 4.0
  stopped_timeout_seconds: 0.5
  silence_timeout_seconds: null
  progress_floor_seconds: 10.0
  progress_factor: 5.0
  progress_initial_seconds: 120.0
  data_timeout_seconds: 600.0
  callback_timeout_seconds: 600.0
  spawn_attempts: 3
  lease_seconds: 5.0
  drain_timeout_seconds: 25.0
  report_seconds: 2.0
  leader_lease_seconds: 2.0
  agent_timeout_seconds: 30.0
  corroboration_seconds: 1.0
  quiesce_timeout_seconds: 45.0
  rebuild_timeout_seconds: 10.0
  collective_timeout_seconds: 30.0
  max_restarts: 0
  max_recoveries: 1000
  max_fruitless_recoveries: 20
  flap_window_seconds: 600.0
  quarantine_seconds: 60.0
  quarantine_max_seconds: 3600.0
  straggler_seconds: 60.0
  probes: true
  probe_seconds: 5.0
  probe_timeout_seconds: 30.0
  policy: null
  bad_nodes_file: null
  extra_checks: []
  extra_check_seconds: 60.0
  burn_in: auto
store:
  kind: memory
  controllers: 2
  endpoints: []
  prefix: ''
  user: null
  password_env: null
  ca: null
  cert: null
  key: null
  server_name: null
metrics:
  port: 0
  agent_port: 0
  address: 0.0.0.0
  cert: null
  key: null
  client_ca: null
kubernetes:
  watch: false
  leave_on_taints:
  - ToBeDeletedByClusterAutoscaler
  - karpenter.sh/disrupted
  - aws-node-termination-handler/*
  - cloud.google.com/impending-node-termination
  leave_on_conditions:
  - KernelDeadlock
  - ReadonlyFilesystem
  leave_on_labels:
  - dgxc.nvidia.com/nvsentinel-state=quarantined
  - dgxc.nvidia.com/nvsentinel-state=drain*
  - dgxc.nvidia.com/nvsentinel-state=remediating
  leave_when_cordoned: false
  replace_lost_pods_after_seconds: null
  namespace: default
  pods: null
slurm:
  sinfo_seconds: 30.0
  requeue_to_grow: false
  fault_words:
  - NHC
  - health check
  - healthcheck
  - unhealthy
  - Xid
  - SXid
  - ECC
  - bad
  - broken
  - error
  - errors
  - failed
  - failing
  - failure
  - fault
  - faulty
  - count reported lower
  - fallen off the bus
  - link down
  - overheating
  report_broken: false
faults:
  allowed: false
  partitions: false
# everstep replaces this file at each start. Checksum: d891d9f0e77d8db9
