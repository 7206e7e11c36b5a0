# DeepSeek-V3 on 2,048 GPUs, in four expert-parallel groups. The layout is NVIDIA's for H100s, from
# the performance summary of Megatron Bridge.
#
#   everstep plan configs/deepseek-v3.yaml --fail node0/0

job: deepseek-v3
cluster: {nodes: 256, devices_per_node: 8}
script:
  path: /opt/Megatron-LM/pretrain_gpt.py
  arguments: |
    --tensor-model-parallel-size 2 --sequence-parallel
    --pipeline-model-parallel-size 8 --pipeline-model-parallel-layout 'Et|(tt|)*30mL'
    --expert-model-parallel-size 64 --expert-tensor-parallel-size 1 --moe-grouped-gemm
    --moe-token-dispatcher-type flex --moe-flex-dispatcher-backend deepep
    --overlap-moe-expert-parallel-comm
    --recompute-granularity selective --recompute-modules layernorm mla_up_proj moe_act
    --num-layers 61 --mtp-num-layers 1 --hidden-size 7168 --ffn-hidden-size 18432
    --num-attention-heads 128 --multi-latent-attention --q-lora-rank 1536 --kv-lora-rank 512
    --qk-head-dim 128 --qk-pos-emb-head-dim 64 --v-head-dim 128 --qk-layernorm
    --num-experts 256 --moe-layer-freq '[0]*3+[1]*58' --moe-ffn-hidden-size 2048
    --moe-shared-expert-intermediate-size 2048 --moe-router-topk 8 --moe-router-dtype fp32
    --moe-router-score-function sigmoid --moe-router-enable-expert-bias
    --moe-router-num-groups 8 --moe-router-group-topk 4 --moe-router-topk-scaling-factor 2.5
    --moe-router-load-balancing-type seq_aux_loss --moe-aux-loss-coeff 1e-4
    --norm-epsilon 1e-6 --init-method-std 0.006 --seq-length 4096 --max-position-embeddings 4096
    --normalization RMSNorm --position-embedding-type rope --swiglu --disable-bias-linear
    --untie-embeddings-and-output-weights --attention-dropout 0 --hidden-dropout 0
    --bf16 --use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather
    --train-iters 235000 --global-batch-size 15360 --micro-batch-size 1 --lr 2.2e-4
    --tokenizer-type NullTokenizer --vocab-size 129280 --data-path /data/tokens --split 99,1,0
    --weight-decay 0.1 --eval-interval 2000 --eval-iters 10
    --save /checkpoints/deepseek-v3 --load /checkpoints/deepseek-v3 --save-interval 100

# `everstep megatron --dry-run` derived the rest from these flags, so `simulate` and `plan` need
# neither the script nor Megatron. Repeat the dry run if you change a flag.
  world_size: 2048
parallel: {tensor: 2, pipeline: 8, replicas: 128}
megatron:
  context: 1
  expert_sizes: [64, 1]
  replicas_together: 32
  neighbors: 8
  neighbors_share_host: true
  virtual_stages: 4
  microbatch_group: 8
  why_not:
    in_place: DeepEP across nodes waits for a lost rank when it frees its buffers
  state_bytes: 7872294420480
  guests:
    degrees: [1, 2]
    model:
      layers: 62
      expert_layers: 59
      hidden: 7168
      vocabulary: 129280
      heads: 128
      query_groups: 128
      head_channels: 160
      head_parameters: 1212416
      group_parameters: 131072
      latent_parameters: 15138816
      ffn: 18432
      mlp_matrices: 3
      experts: 256
      experts_per_token: 8
      expert_hidden: 7168
      expert_ffn: 2048
      shared_ffn: 2048
      expert_parallel: 64
      sequence_parallel: true
      optimizer_instances: 1
      untied_output: true
      recomputed_modules: [layernorm, mla_up_proj, moe_act]
      ep_overlap: true
      flex_dispatcher: true
  load: {folder: /checkpoints/deepseek-v3}
train: {steps: 235000, global_batch_size: 15360, micro_batch_size: 1, seq_length: 4096,
  dtype: bfloat16}
checkpoint: {location: /checkpoints/deepseek-v3, every_steps: 100}
