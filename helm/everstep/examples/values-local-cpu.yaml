# A small job on CPUs, for a single-machine cluster with ReadWriteMany volumes, such as minikube.
job:
  cluster: {nodes: 2, devices_per_node: 2}
  parallel: {tensor: 2, replicas: 2}
  model: {num_layers: 4, hidden_size: 128, num_attention_heads: 16, vocab_size: 256}
  train: {steps: 10000, global_batch_size: 8, micro_batch_size: 4, seq_length: 64}
runDirectory: {size: 10Gi}
controller:
  resources: {requests: {cpu: 100m, memory: 256Mi}}
agent:
  deviceResource: ""
  antiAffinity: false
  resources: {requests: {cpu: "1", memory: 4Gi}}
  sharedMemory: 1Gi
etcd: {size: 1Gi, resources: {requests: {cpu: 100m, memory: 256Mi}}}
