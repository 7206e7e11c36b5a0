# 17 spot instances, including one spare. AWS may reclaim each at two minutes' notice.
job:
  cluster: {nodes: 17, devices_per_node: 8, spare_devices: 8, start_timeout_seconds: 900}
  parallel: {tensor: 8, replicas: 16}
  model: {num_layers: 32, hidden_size: 4096, num_attention_heads: 32, num_query_groups: 8, vocab_size: 32000}
  data: {kind: text, path: /var/lib/everstep/data}
  train: {steps: 100000, global_batch_size: 512, micro_batch_size: 1, seq_length: 4096, dtype: bfloat16}
  health: {drain_timeout_seconds: 90}
  checkpoint: {every_seconds: 600}
  # Drain a node as soon as it is marked for reclaiming, instead of when its pod is terminated.
  kubernetes: {watch: true, replace_lost_pods_after_seconds: 60}
agent:
  workload: job
  tolerations:
    - {key: spot, operator: Equal, value: "true", effect: NoSchedule}
  maxUnavailable: 4
