# Level of protection: reduced TP (a lost GPU costs few iterations, and its replica can continue).
# Healthy ranks keep their processes through a recovery, but not through an update.
# If a GPU is lost, the job continues with 1 of 2 replicas and the same global batch, at 50% of its throughput. Reduced TP is not used: reduced TP would gain too little speed (cluster.least_gain).
# WARNING: This forecast assumes enough GPU memory, which only a running job can measure. With activations, a GPU needs about 20.2 kB instead of 18.1 kB.
# Each node needs at least 0.0 MiB of host memory for 2 snapshots and Megatron's saves, on top of what the script uses. This machine has 23.5 GiB.
job: pretrain-focal
cluster: {nodes: 1, devices_per_node: 4}
parallel: {tensor: 2, pipeline: 1, replicas: 2}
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
  - '1e-4'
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
  - --tensor-model-parallel-size
  - '2'
  - --dataloader-type
  - cyclic
  world_size: 4
megatron:
  context: 1
  replicas_together: 1
  why_exact_batch: --dataloader-type cyclic cannot resume at every sample, as `single`
    can
  state_bytes: 10560
  guests:
    degrees: [1, 2]
    model: {hidden: 8, vocabulary: 62, heads: 2, query_groups: 2, head_channels: 4,
      head_parameters: 64, group_parameters: 64, ffn: 16, expert_tensor: 2, optimizer_bytes: 8,
      optimizer_instances: 1}
  load: {folder: /tmp/release/megatron_loop/saved}
train: {steps: 10, global_batch_size: 8, micro_batch_size: 2, seq_length: 12, dtype: float32}
checkpoint: {location: /tmp/release/megatron_loop/saved, every_steps: 4}
