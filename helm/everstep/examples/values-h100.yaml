# 16 replicas of 64 GPUs (TP8 x PP8) on 128 nodes with 8 H100s each, plus two spare nodes.
job:
  cluster: {nodes: 130, devices_per_node: 8, spare_devices: 16, start_timeout_seconds: 1800}
  parallel: {tensor: 8, pipeline: 8, replicas: 16, sequence_parallel: true}
  model:
    num_layers: 80
    hidden_size: 8192
    num_attention_heads: 64
    num_query_groups: 8
    ffn_hidden_size: 28672
    vocab_size: 128256
    peak_flops: 9.89e+14
  data: {kind: text, path: /var/lib/everstep/data}
  train:
    steps: 500000
    global_batch_size: 1024
    micro_batch_size: 1
    seq_length: 8192
    dtype: bfloat16
  checkpoint: {local: {directory: /tmp/checkpoints}}
runDirectory: {storageClass: shared-fast, size: 100Ti}
agent:
  workload: jobset
  queue: pretraining
  runtimeClassName: nvidia
  topologyKey: nvidia.com/gpu.clique
  priorityClassName: pretraining
  resources:
    requests: {cpu: "90", memory: 1Ti}
    limits: {memory: 1800Gi, rdma/hca: 8}
etcd:
  mode: external
  endpoints: ["etcd.infrastructure.svc:2379"]
  prefix: /pretraining
  tlsSecret: etcd-client
monitoring: {dashboards: true, labels: {release: prometheus}}
