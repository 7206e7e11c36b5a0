# Llama 3.1 405B on 8,192 GPUs, with the layout and batch of NVIDIA's MLPerf 5.0 run on H100s. The
# replicas form 64 context-parallel groups of two.
#
#   everstep plan configs/llama-3.1-405b.yaml --fail node0/0

job: llama-3-1-405b
cluster: {nodes: 1024, devices_per_node: 8}
script:
  path: /opt/Megatron-LM/pretrain_gpt.py
  arguments: |
    --tensor-model-parallel-size 8 --sequence-parallel --tp-comm-overlap --context-parallel-size 2
    --pipeline-model-parallel-size 8 --num-virtual-stages-per-pipeline-rank 8
    --account-for-embedding-in-pipeline-split --account-for-loss-in-pipeline-split
    --num-layers 126 --hidden-size 16384 --ffn-hidden-size 53248
    --num-attention-heads 128 --group-query-attention --num-query-groups 8
    --rotary-base 500000 --use-rope-scaling --seq-length 8192 --max-position-embeddings 8192
    --normalization RMSNorm --position-embedding-type rope --swiglu --disable-bias-linear
    --untie-embeddings-and-output-weights --attention-dropout 0 --hidden-dropout 0
    --bf16 --use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather
    --train-iters 1200000 --global-batch-size 1536 --micro-batch-size 1 --lr 8e-5
    --tokenizer-type NullTokenizer --vocab-size 128256 --data-path /data/tokens --split 99,1,0
    --weight-decay 0.1 --eval-interval 2000 --eval-iters 10
    --save /checkpoints/llama-3.1-405b --load /checkpoints/llama-3.1-405b --save-interval 200

# `everstep megatron --dry-run` derived the rest from these flags, so `simulate` and `plan` need
# neither the script nor Megatron. Repeat the dry run if you change a flag.
  world_size: 8192
parallel: {tensor: 8, pipeline: 8, replicas: 128}
megatron:
  context: 2
  replicas_together: 2
  neighbors: 8
  neighbors_share_host: false
  virtual_stages: 8
  microbatch_group: 8
  state_bytes: 4794391461888
  guests:
    degrees: [1, 2, 3, 4, 5, 6, 7, 8]
    model: {layers: 126, hidden: 16384, vocabulary: 129024, heads: 128, query_groups: 8,
      head_channels: 128, head_parameters: 4194304, group_parameters: 4194304, ffn: 53248,
      mlp_matrices: 3, expert_tensor: 8, sequence_parallel: true, optimizer_instances: 1,
      untied_output: true, tp_overlap: true}
  load: {folder: /checkpoints/llama-3.1-405b}
train: {steps: 1200000, global_batch_size: 1536, micro_batch_size: 1, seq_length: 8192,
  dtype: bfloat16}
checkpoint: {location: /checkpoints/llama-3.1-405b, every_steps: 200}
