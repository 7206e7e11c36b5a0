job: pretrain-focal
cluster:
  nodes: 1
  devices_per_node: 2
  spare_devices: 0
  tensor_across_nodes: null
  least_gain: 0.02
  start_timeout_seconds: null
  return_timeout_seconds: 2.0
  device_memory_bytes: 0
  network: null
  snapshot_network: null
parallel:
  tensor: 1
  pipeline: 1
  replicas: 2
  min_replicas: 2
  max_replicas: null
script:
  path: /tmp/release/megatron_loop/pretrain_focal.py
  arguments:
  - --num-layers
  - '1'
  - --hidden-size
  - '8'
  - --ffn-hidden-size
  - '16'
  - --num-attention-heads
  - '2'
  - --disable-bias-linear
  - --seq-length
  - '12'
  - --max-position-embeddings
  - '12'
  - --vocab-size
  - '62'
  - --make-vocab-size-divisible-by
  - '16'
  - --micro-batch-size
  - '2'
  - --global-batch-size
  - '8'
  - --train-iters
  - '10'
  - --seed
  - '7'
  - --lr
  - '0.01'
  - --lr-warmup-iters
  - '2'
  - --adam-eps
  - 1e-4
  - --hidden-dropout
  - '0.1'
  - --attention-dropout
  - '0.1'
  - --use-distributed-optimizer
  - --no-gradient-accumulation-fusion
  - --eval-interval
  - '5'
  - --eval-iters
  - '1'
  - --log-interval
  - '1'
  - --num-workers
  - '0'
  - --no-one-logger
  - --save
  - saved
  - --load
  - saved
  - --save-interval
  - '4'
  module: null
  wrapper: []
  is_program: false
  numa_binding: null
  world_size: 2
  loop: megatron
megatron:
  protection: auto
  resume_arguments: null
  recovery: auto
  warm_up: model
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
  deterministic: false
  why_exact_batch: null
  why_no_recomputation: null
  cuda_graphs: null
  why_no_skips: null
  skips_count_from: 1
  why_no_snapshots: null
  sign_of_trouble: null
  state_bytes: 10560
  guests:
    why_not: null
    degrees:
    - 1
    why_no_other_degrees: null
    why_same_stages: null
    model:
      layers: 1
      expert_layers: 0
      attention_layers: null
      hidden: 8
      vocabulary: 62
      heads: 2
      query_groups: 2
      head_channels: 4
      head_parameters: 64
      group_parameters: 64
      latent_parameters: 0
      ffn: 16
      mlp_matrices: 2
      experts: 0
      experts_per_token: 0
      expert_hidden: 0
      expert_ffn: 0
      shared_ffn: 0
      expert_parallel: 1
      expert_tensor: 1
      sequence_parallel: false
      alignment: 1
      fp8_weights: false
      gradient_bytes: 4
      optimizer_bytes: 8
      optimizer_instances: 1
      untied_output: false
      recomputed_layers: 0
      recomputed_modules: []
      keeps_swiglu: false
      tp_overlap: false
      ep_overlap: false
      flex_dispatcher: false
  load:
    folder: /tmp/release/megatron_loop/saved
    non_persistent: null
    step: null
    finetune: false
    iteration: null
    pretrained: null
    resets: []
  plain_save: null
  resumes_by_itself: false
model:
  peak_flops: null
data:
  leave_out: []
train:
  steps: 10
  global_batch_size: 8
  batch_ramp: []
  batch_tolerance: 0.0
  micro_batch_size: 2
  seq_length: 12
  dtype: float32
checkpoint:
  location: /tmp/release/megatron_loop/saved
  every_steps: 4
  every_seconds: null
  timeout_seconds: 1800.0
  alarm_after: 3
  grace_seconds: 600.0
rerun:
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
health:
  spawn_timeout_seconds: 600.0
  heartbeat_seconds: 1.0
  heartbeat_timeout_seconds: 120.0
  stopped_timeout_seconds: 10.0
  silence_timeout_seconds: null
  progress_floor_seconds: 30.0
  progress_factor: 5.0
  progress_initial_seconds: 3600.0
  data_timeout_seconds: 600.0
  spawn_attempts: 3
  lease_seconds: 30.0
  drain_timeout_seconds: 600.0
  report_seconds: 2.0
  leader_lease_seconds: 30.0
  agent_timeout_seconds: 30.0
  corroboration_seconds: 3.0
  quiesce_timeout_seconds: 120.0
  rebuild_timeout_seconds: 10.0
  collective_timeout_seconds: 600.0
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
  burn_in: 'off'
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
notify:
  command: null
  timeout_seconds: 300.0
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
  replace_nodes: true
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
# everstep replaces this file at each start. Checksum: 3ba9e257f5a476c2
