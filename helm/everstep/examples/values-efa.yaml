# pretrain_gpt.py on EKS with EFA. It needs:
#
# - GPU nodes with EFA interfaces in one zone, and the device plugins for NVIDIA GPUs and EFA
# - libfabric and aws-ofi-nccl in the image
# - the EBS CSI driver, for etcd's volumes
# - a ReadWriteMany claim, such as one on FSx for Lustre
image: {repository: registry.example.com/megatron, tag: "1"}
nodes: 4
gpusPerNode: 8
volume: {claim: team-data, path: /data}
script: /opt/Megatron-LM/pretrain_gpt.py
args: |
  --num-layers 32 --hidden-size 4096 --num-attention-heads 32
  --seq-length 4096 --max-position-embeddings 4096
  --tensor-model-parallel-size 8 --use-distributed-optimizer --bf16
  --micro-batch-size 1 --global-batch-size 256 --train-iters 100000 --lr 3e-4
  --tokenizer-type HuggingFaceTokenizer --tokenizer-model /data/tokenizer
  --data-path /data/corpus_text_document --split 99,1,0 --eval-interval 1000 --eval-iters 10
  --save /data/checkpoints --load /data/checkpoints --save-interval 1000
pods:
  env: [{name: CUDA_DEVICE_MAX_CONNECTIONS, value: "1"}]    # Megatron needs this for TP before Blackwell
  # RDMA locks memory. IPC_LOCK lifts the memlock limit, but only for root.
  user: 0
  group: 0
etcd:
  # Since 1.30, EKS has no default StorageClass. gp2 needs the EBS CSI driver.
  storageClass: gp2
controller:
  # Controllers pull the training image too. Choose CPU nodes instead if their disks can hold it.
  nodeSelector: {node.kubernetes.io/instance-type: p5.48xlarge}
  tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
agent:
  tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
  nodeSelector: {node.kubernetes.io/instance-type: p5.48xlarge}
  # EFA traffic cannot leave its zone.
  topologyKey: topology.kubernetes.io/zone
  resources:
    requests: {cpu: "180", memory: 1500Gi}
    limits: {vpc.amazonaws.com/efa: 32, hugepages-2Mi: 5Gi}
  podTemplate:
    spec:
      containers:
        - name: agent
          securityContext:
            capabilities: {add: [IPC_LOCK]}
          env:
            - {name: FI_PROVIDER, value: efa}
