# 17 spot instances, including one spare. AWS may reclaim each at two minutes' notice.
image: {repository: registry.example.com/megatron, tag: "1"}
nodes: 17
gpusPerNode: 8
volume: {claim: team-data, path: /data}
script: /opt/Megatron-LM/pretrain_gpt.py
args: |
  --num-layers 32 --hidden-size 4096 --num-attention-heads 32
  --seq-length 4096 --max-position-embeddings 4096
  --tensor-model-parallel-size 8 --use-distributed-optimizer --bf16
  --micro-batch-size 1 --global-batch-size 512 --train-iters 100000 --lr 3e-4
  --tokenizer-type HuggingFaceTokenizer --tokenizer-model /data/tokenizer
  --data-path /data/corpus_text_document --split 99,1,0 --eval-interval 1000 --eval-iters 10
  --save /data/checkpoints --load /data/checkpoints --save-interval 1000
pods:
  env: [{name: CUDA_DEVICE_MAX_CONNECTIONS, value: "1"}]    # Megatron needs this for TP before Blackwell
job:
  cluster: {spare_devices: 8, start_timeout_seconds: 900}
  health: {drain_timeout_seconds: 90}
  checkpoint: {every_seconds: 600}
  # Drain a node as soon as it is marked for reclaiming, instead of when its pod is terminated.
  kubernetes: {watch: true, replace_lost_pods_after_seconds: 60}
agent:
  workload: job
  tolerations:
    - {key: spot, operator: Equal, value: "true", effect: NoSchedule}
  maxUnavailable: 4
