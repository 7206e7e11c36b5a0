# Llama 3.1 70B on 2,048 GPUs, with two spare nodes. The layout is NVIDIA's for H100s, from the
# performance summary of Megatron Bridge (25.11). The batch has 16M tokens.
#
#   everstep simulate configs/llama-3.1-70b.yaml

job: llama-3-1-70b
cluster: {nodes: 258, devices_per_node: 8, spare_devices: 16}
script:
  path: /opt/Megatron-LM/pretrain_gpt.py
  arguments: |
    --tensor-model-parallel-size 4 --sequence-parallel --tp-comm-overlap
    --pipeline-model-parallel-size 8 --num-virtual-stages-per-pipeline-rank 5
    --num-layers 80 --hidden-size 8192 --ffn-hidden-size 28672
    --num-attention-heads 64 --group-query-attention --num-query-groups 8
    --rotary-base 500000 --use-rope-scaling --seq-length 8192 --max-position-embeddings 8192
    --normalization RMSNorm --position-embedding-type rope --swiglu --disable-bias-linear
    --untie-embeddings-and-output-weights --attention-dropout 0 --hidden-dropout 0
    --bf16 --use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather
    --train-iters 900000 --global-batch-size 2048 --micro-batch-size 1 --lr 1.5e-4
    --tokenizer-type NullTokenizer --vocab-size 128256 --data-path /data/tokens --split 99,1,0
    --weight-decay 0.1 --eval-interval 2000 --eval-iters 10
    --save /checkpoints/llama-3.1-70b --load /checkpoints/llama-3.1-70b --save-interval 200

# `everstep megatron --dry-run` derived the rest from these flags, so `simulate` and `plan` need
# neither the script nor Megatron. Repeat the dry run if you change a flag.
  world_size: 2048
parallel: {tensor: 4, pipeline: 8, replicas: 64}
megatron:
  context: 1
  replicas_together: 1
  neighbors: 4
  neighbors_share_host: false
  virtual_stages: 5
  microbatch_group: 8
  state_bytes: 817939611648
  guests:
    degrees: [1, 2, 3, 4]
    model: {layers: 80, hidden: 8192, vocabulary: 128512, heads: 64, query_groups: 8,
      head_channels: 128, head_parameters: 2097152, group_parameters: 2097152, ffn: 28672,
      mlp_matrices: 3, expert_tensor: 4, sequence_parallel: true, optimizer_instances: 1,
      untied_output: true, tp_overlap: true}
  load: {folder: /checkpoints/llama-3.1-70b}
train: {steps: 900000, global_batch_size: 2048, micro_batch_size: 1, seq_length: 8192,
  dtype: bfloat16}
checkpoint: {location: /checkpoints/llama-3.1-70b, every_steps: 200}
