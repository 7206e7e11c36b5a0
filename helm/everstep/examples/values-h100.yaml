# 16 replicas of 64 GPUs (TP8 x PP8) on 128 nodes with 8 H100s each, plus two spare nodes.
image: {repository: registry.example.com/megatron, tag: "1"}
nodes: 130
gpusPerNode: 8
volume: {claim: team-data, path: /data}
script: /opt/Megatron-LM/pretrain_gpt.py
args: |
  --num-layers 80 --hidden-size 8192 --ffn-hidden-size 28672 --swiglu --disable-bias-linear
  --num-attention-heads 64 --group-query-attention --num-query-groups 8
  --seq-length 8192 --max-position-embeddings 8192 --position-embedding-type rope
  --tensor-model-parallel-size 8 --pipeline-model-parallel-size 8 --sequence-parallel
  --use-distributed-optimizer --bf16
  --micro-batch-size 1 --global-batch-size 1024 --train-iters 500000 --lr 1.5e-4
  --tokenizer-type HuggingFaceTokenizer --tokenizer-model /data/tokenizer
  --data-path /data/corpus_text_document --split 99,1,0 --eval-interval 1000 --eval-iters 10
  --save /data/checkpoints --load /data/checkpoints --save-interval 1000
pods:
  env: [{name: CUDA_DEVICE_MAX_CONNECTIONS, value: "1"}]    # Megatron needs this for TP before Blackwell
job:
  cluster: {spare_devices: 16, start_timeout_seconds: 1800}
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
