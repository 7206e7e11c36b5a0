"""The flags that are tried, each with a value that is not its default, packed into tiny jobs."""

from dataclasses import replace

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS
from tests.gpu.sweep.jobs import USER, Job
from tests.gpu.sweep.stories import LOST_GPU

EARLY_KILL, FIRST_KILL = "kill before the first save", "kill before the first update"
EARLY_STOP, POWER_CUT = "stop before the first save", "power cut before the first save"

SHARDED = "--bf16 --use-distributed-optimizer"
LLAMA = """--swiglu --normalization RMSNorm --position-embedding-type rope --disable-bias-linear
--untie-embeddings-and-output-weights"""
EXPERTS = "--num-experts 4 --moe-ffn-hidden-size 32 --disable-bias-linear"
TP2, PP2 = "--tensor-model-parallel-size 2", "--pipeline-model-parallel-size 2"
EP2 = f"{EXPERTS} --expert-model-parallel-size 2"
MLA = """--multi-latent-attention --q-lora-rank 16 --kv-lora-rank 16 --qk-head-dim 8
--qk-pos-emb-head-dim 8 --v-head-dim 16 --position-embedding-type rope --no-rope-fusion
--disable-bias-linear --normalization RMSNorm"""
SPARSE = f"""{MLA} --bf16 --experimental-attention-variant dsa --dsa-indexer-n-heads 2
--dsa-indexer-head-dim 16 --dsa-indexer-topk 4 --no-dsa-indexer-rotate-activation"""
HYBRID = """--num-layers OFF --position-embedding-type none --normalization RMSNorm
--spec megatron.core.models.hybrid.hybrid_layer_specs hybrid_stack_spec --disable-bias-linear
--mamba-state-dim 8 --mamba-head-dim 8 --mamba-num-groups 2"""
DELTA_NET = """--swiglu --linear-key-head-dim 8 --linear-value-head-dim 8 --linear-num-key-heads 2
--linear-num-value-heads 4"""
GRAPHS = "--bf16 --te-rng-tracker --no-check-for-nan-in-loss-and-grad --cuda-graph-warmup-steps 1"
ASYNCHRONOUS = "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm"
FSDP = f"{SHARDED} --use-megatron-fsdp --ckpt-format fsdp_dtensor"
MANY_CONNECTIONS = {"CUDA_DEVICE_MAX_CONNECTIONS": "8"}
MOCK = "--mock-data --data-path OFF"
NO_BLEND = "--data-path OFF --split OFF"
FILLING_IN = """--tokenizer-type GPT2BPETokenizer --vocab-file vocab.json --merge-file merges.txt
--vocab-size OFF --fim-data --fim-prefix-token 1 --fim-middle-token 2 --fim-suffix-token 3
--fim-pad-token 4 --fim-eod-token 5"""
BASE = "--save base --load OFF --train-iters 2 --lr-decay-iters 8"
"""For an earlier job, whose checkpoint another one starts from."""
HALF = "--exit-interval 2"
"""For an earlier job that the same folder resumes."""
RESUMED = f"{FIRST_KILL}, {EARLY_STOP}"
"""The stories that strike in an iteration which such a job does not train."""

MODELS = {
    "GPT-2": Job(
        """
--apply-layernorm-1p
--norm-epsilon 1e-6
--apply-residual-connection-post-layernorm
--ffn-hidden-size 48
--kv-channels 16
--hidden-dropout 0.2
--attention-dropout 0.2
--init-method-std 0.03
--embedding-init-method-std 0.05
--seed 7
--no-bias-gelu-fusion
--no-bias-dropout-fusion
--attention-backend unfused
--attention-softmax-in-fp32
--softmax-type learnable
--use-mcore-models
--enable-experimental
--no-clone-scatter-output-in-embedding
--disable-jit-fuser
--test-mode
--mlp-chunks-for-training 2
--padded-vocab-size 96
--max-seq-length-per-sample 16""",
    ),
    "Llama": Job(
        """
--group-query-attention --num-query-groups 2
--add-qkv-bias
--qk-layernorm --apply-wd-to-qk-layernorm
--attention-output-gate
--rotary-base 500
--rotary-percent 0.5
--rotary-interleaved
--use-rope-scaling --rope-scaling-factor 4
--rotary-seq-len-interpolation-factor 2
--no-rope-freq 2
--window-size 4,0 --window-attn-skip-freq 2
--no-bias-swiglu-fusion
--no-rope-fusion
--fp32-residual-connection
--rmsnorm-weight-decay-mult 0.5
--embedding-min-norm 0.2
--output-logit-dtype fp32
--disable-bf16-reduced-precision-matmul
--calculate-per-token-loss""",
        f"{LLAMA} {SHARDED}",
        LOST_GPU,
    ),
    "YaRN and muP": Job(
        """
--position-embedding-type yarn --yarn-original-max-position-embeddings 8 --yarn-beta-fast 16
 --yarn-beta-slow 2 --no-yarn-correction-range-round-to-int --rotary-scaling-factor 2
 --mscale 0.9 --mscale-all-dim 0.5
--use-mup --mup-base-hidden-size 16 --mup-embedding-mult 2 --mup-output-mult 0.7
 --mup-base-head-dim 4 --mup-attn-scale-power 0.5 --mup-width-mult 2
--quick-geglu --glu-linear-offset 1 --activation-func-clamp-value 0.1 --no-bias-gelu-fusion
--qk-l2-norm
--cross-entropy-loss-fusion
--recompute-activations
""",
        story=EARLY_KILL,
    ),
    "local layers": Job(
        """
--openai-gelu --no-bias-gelu-fusion
--onnx-safe 1
--attn-logit-softcapping 5
--apply-query-key-layer-scaling
--use-rotary-position-embeddings --no-position-embedding
--reset-position-ids --reset-attention-mask --eod-mask-loss --null-tokenizer-eod-id 40
--encoder-num-layers 2 --num-layers OFF
--encoder-seq-length 16 --seq-length OFF
--no-pad-vocab-size
--recompute-granularity full --recompute-method block --recompute-num-layers 1
--optimizer sgd --sgd-momentum 0.5""",
        LOCAL_LAYERS,
        # Megatron cannot load its own checkpoints of SGD.
        never=f"stop, {EARLY_STOP}",
    ),
    "clipped attention": Job(
        """
--qk-clip --qk-clip-alpha 0.4 --qk-clip-threshold 0.01 --log-max-attention-logit
--squared-relu --activation-func-tanh-clamp-scale 2 --no-bias-gelu-fusion
--position-embedding-type yarn --yarn-correction-range-round-to-int
--cross-entropy-loss-fusion --cross-entropy-fusion-impl te
--use-flash-attn""",
        "--bf16",
    ),
    "hyper-connections": Job(
        """
--enable-mhc-connections --mhc-num-residual-streams 2 --mhc-sinkhorn-iterations 3
 --mhc-init-gating-factor 0.1 --mhc-norm-eps-inside-sqrt --mhc-keep-mappings-in-fp32
 --no-mhc-learned-output-contract --recompute-granularity selective --recompute-modules mhc
 --mhc-recompute-layer-num 1
--activation-func-tanh-clamp-scale 2 --activation-func-tanh-clamp-scale-linear 3
--fused-residual-rmsnorm""",
        f"{HYBRID} --hybrid-layer-pattern *- --swiglu --bf16",
        LOST_GPU,
    ),
    "wide residuals": Job(
        """
--wide-residual 2 --wide-residual-streamwise-sigmoid-init-scale 0.1
 --wide-residual-learned-retention --wide-residual-retention-init 0.95
 --wide-residual-retention-max-forget 0.2
--mamba-num-heads 4
--is-hybrid-model""",
        f"""{HYBRID} --hybrid-layer-pattern M*-
--spec megatron.core.models.hybrid.hybrid_layer_specs wide_residual_hybrid_stack_spec""",
    ),
    "multi-token prediction": Job(
        """
--mtp-loss-scaling-factor 0.3
--mtp-ce-loss-weight 0.5 --mtp-kl-loss-weight 0.5 --mtp-kd-logit-temperature 2
 --mtp-kd-loss-scale 3
--mtp-normalize-loss-by-main-tokens --calculate-per-token-loss
--mtp-use-repeated-layer
--mtp-detach-heads
--mtp-hsm
--te-rng-tracker""",
        f"{LLAMA} --mtp-num-layers 2",
    ),
    "a frozen model with new heads": Job(
        """
--freeze-base-model-for-mtp
--mtp-loss-early-backward
--use-te-activation-func --no-bias-swiglu-fusion""",
        f"{LLAMA} {SHARDED} --mtp-num-layers 1",
        LOST_GPU,
    ),
    "latent attention": Job(
        """
--attention-latent-norm-epsilon 1e-4 --qk-layernorm
--rope-type yarn --original-max-position-embeddings 8 --rotary-scaling-factor 2
--recompute-granularity selective --recompute-modules mla_up_proj layernorm""",
        f"{MLA} --bf16",
        "stop",
    ),
    "sparse attention": Job(
        """
--dsa-indexer-loss-coeff 0.1 --dsa-indexer-use-sparse-loss
--dsa-indexer-topk-freq 2 --dsa-indexer-skip-topk-offset 1 --ckpt-format torch
--dsa-kernel-backend none
--dsa-indexer-rope-interleaved
--dsa-indexer-k-norm-epsilon 1e-4 --dsa-indexer-k-norm-fp32
--no-dsa-indexer-weights-proj-use-quantization --dsa-indexer-weights-proj-output-dtype fp32
--no-dsa-indexer-qk-proj-use-quantization
--no-dsa-indexer-scoring-relu""",
        SPARSE,
    ),
    "pooled sparse attention": Job(
        """
--dsa-indexer-kpool 2 --no-dsa-indexer-kpool-always-select-tail
--mla-down-proj-fusion --use-distributed-optimizer""",
        SPARSE,
        EARLY_KILL,
    ),
    "compressed attention": Job(
        """
--csa-window-size 4 --csa-compress-rotary-base 1000 --csa-dense-mode
--output-projection-groups 2 --output-projection-lora-rank 8""",
        f"""{SPARSE} --experimental-attention-variant dsv4_hybrid --csa-compress-ratios [0,4]
--dsa-kernel-backend none --no-create-attention-mask-in-dataloader""",
    ),
    "gated delta nets": Job(
        """
--linear-conv-kernel-dim 3
--gdn-kernel-backend torch""",
        f"{LLAMA} {DELTA_NET} --experimental-attention-variant gdn --linear-attention-freq 2",
        LOST_GPU,
    ),
    "fused operations": Job(
        """
--use-transformer-engine-op-fuser
--exit-signal-handler-for-training
--external-gpu-device-mapping""",
        f"{LLAMA} --bf16",
        never=LOST_GPU,
    ),
    "unequal layers": Job(
        "--heterogeneous-layers-config-path blocks.json",
        f"""{LLAMA} --group-query-attention --num-query-groups 2 --use-rope-scaling
--use-rotary-position-embeddings""",
    ),
}

EXPERT_JOBS = {
    "experts with a bias": Job(
        """
--moe-router-score-function sigmoid --moe-router-enable-expert-bias
 --moe-router-bias-update-rate 0.01
--moe-router-num-groups 2 --moe-router-group-topk 1
--moe-router-topk-scaling-factor 2 --moe-router-pre-softmax
--moe-router-dtype fp32
--moe-router-load-balancing-type seq_aux_loss --moe-aux-loss-coeff 0.01
--moe-z-loss-coeff 0.001
--moe-layer-freq [0,1]
--moe-shared-expert-intermediate-size 32 --moe-shared-expert-gate --moe-shared-expert-overlap
--moe-grouped-gemm
--moe-permute-fusion
--moe-router-fusion --no-moe-router-aux-loss-fusion
--moe-per-layer-logging
--expert-tensor-parallel-size 1""",
        f"{EP2} {LLAMA} {SHARDED}",
        LOST_GPU,
        ranks=2,
    ),
    "experts with a capacity": Job(
        """
--moe-router-topk 1 --moe-router-pre-softmax --moe-apply-probs-on-input
--moe-expert-capacity-factor 1 --moe-pad-expert-input-to-capacity --moe-token-drop-policy position
--moe-input-jitter-eps 0.1
--moe-router-load-balancing-type global_aux_loss --moe-aux-loss-coeff 0.01
--no-moe-grouped-gemm
--moe-layer-recompute
--moe-latent-size 16 --moe-use-norm-before-up-proj
--save-tokens-per-expert-interval 2""",
        f"{EXPERTS} --bf16",
    ),
    "quantile balancing": Job(
        """
--moe-router-load-balancing-type quantile_balancing --moe-router-quantile-balancing-ema 0.5
--moe-token-dispatcher-type allgather
--moe-enable-routing-replay
--moe-routing-trace-path traces --moe-routing-trace-max-training-iters 7
 --moe-routing-trace-capture-logits --moe-routing-trace-capture-hidden-states
 --moe-routing-trace-dump-weights""",
        EXPERTS,
    ),
    "quantile balancing over the batch": Job(
        """
--moe-router-load-balancing-type quantile_balancing --moe-router-score-function sigmoid
 --moe-router-quantile-balancing-estimation-scope global_batch --moe-router-qb-num-bins 50
--squared-relu --use-fused-weighted-squared-relu --no-bias-gelu-fusion""",
        f"{EXPERTS} --bf16",
        LOST_GPU,
    ),
    "forced routing": Job(
        """
--moe-router-force-load-balancing
--moe-router-force-biased -0.5""",
        EXPERTS,
    ),
    "hashed routing": Job(
        "--moe-num-hash-layers 1", f"{HYBRID} {EXPERTS} --hybrid-layer-pattern *EE", LOST_GPU
    ),
    "shortcut experts": Job(
        """
--moe-shortcut-connection --moe-shortcut-post-norm --moe-shortcut-disable-mtp
 --moe-shortcut-parallel""",
        f"{HYBRID} {EP2} --bf16 --hybrid-override-pattern *E*E",
        ranks=2,
    ),
    "overlapped experts": Job(
        """
--overlap-moe-expert-parallel-comm --delay-wgrad-compute --ep-overlap-early-attn-memory-release
 --high-priority-a2a-comm-stream
--high-priority-stream-groups ep
--create-separate-param-all-gather-groups --overlap-grad-reduce --overlap-param-gather""",
        f"{EP2} {SHARDED}",
        ranks=2,
        variables=MANY_CONNECTIONS,
    ),
    "NCCL EP": Job(
        "--moe-flex-dispatcher-num-sms 8",
        f"""{EP2} {SHARDED} --moe-token-dispatcher-type flex --moe-flex-dispatcher-backend ncclep
--moe-router-dtype fp32""",
        ranks=2,
    ),
}

PRECISION = {
    "float16 that overflows at first": Job(
        """
--hysteresis 1
--loss-scale-window 2
--min-loss-scale 2
--fp16-lm-cross-entropy
--accumulate-allreduce-grads-in-fp32
--lr-warmup-iters 2 --lr-warmup-init 0.001""",
        "--fp16 --initial-loss-scale 1048576",
        EARLY_STOP,
    ),
    "a constant loss scale": Job(
        """
--loss-scale 128
--clip-grad 0.5
--adam-beta1 0.8 --adam-beta2 0.9 --adam-eps 1e-6
--decoupled-lr 0.02 --decoupled-min-lr 0.002
--lr-decay-style WSD --lr-wsd-decay-style cosine --lr-wsd-decay-iters 4 --min-lr 0.001
--lr-warmup-fraction 0.25 --lr-decay-iters 7
--start-weight-decay 0.01 --end-weight-decay 0.2 --weight-decay-incr-style linear
--no-check-optimizer-step-success""",
        "--fp16",
        LOST_GPU,
    ),
    "delayed FP8": Job(
        """
--fp8-margin 1 --fp8-interval 2
--fp8-amax-history-len 4 --fp8-amax-compute-algo max
--no-fp8-wgrad
--fp8-param-gather
--mtp-num-layers 1 --keep-mtp-in-bf16
--ckpt-drop-redundant-extra-state""",
        f"{LLAMA} {SHARDED} --fp8-format hybrid",
    ),
    "MXFP8": Job(
        """
--fp8-param-gather --reuse-grad-buf-for-mxfp8-param-ag --overlap-grad-reduce --overlap-param-gather
--first-last-layers-bf16 --num-layers-at-start-in-bf16 0 --num-layers-at-end-in-bf16 0
--fp8-output-proj
--moe-router-padding-for-quantization --moe-router-padding-for-fp8""",
        f"""{LLAMA} {EXPERTS} {SHARDED} --fp8-format e4m3 --fp8-recipe mxfp8 --seq-length 32
--max-position-embeddings 32""",
        EARLY_KILL,
    ),
    "NVFP4": Job(
        "--fp4-param-gather",
        f"{SHARDED} --fp4-format e2m1 --seq-length 32 --max-position-embeddings 32",
        "stop",
    ),
    "an optimizer in low precision": Job(
        """
--main-grads-dtype bf16 --grad-reduce-in-bf16
--main-params-dtype fp16
--exp-avg-dtype bf16
--exp-avg-sq-dtype fp16""",
        f"{SHARDED} --use-precision-aware-optimizer",
        LOST_GPU,
    ),
    "an optimizer on the host": Job(
        """
--optimizer-offload-fraction 0.5
--use-torch-optimizer-for-cpu-offload
--overlap-cpu-optimizer-d2h-h2d
--no-pin-cpu-grads --no-pin-cpu-params""",
        f"{SHARDED} --use-precision-aware-optimizer --optimizer-cpu-offload",
    ),
    "activations on the host": Job(
        "--cpu-offloading-num-layers 1 --cpu-offloading-retain-pinned-cpu-buffers",
        "--bf16",
    ),
    "some activations on the host": Job(
        """
--min-offloaded-tensor-size 16
--activation-offload-fraction 0.5
--delta-offload-bytes-across-pp-ranks 64
--fine-grained-offloading-max-inflight-offloads 2""",
        "--bf16 --fine-grained-activation-offloading --offload-modules attn_norm mlp_norm",
        variables={"NVTE_CPU_OFFLOAD_V1": "1"},
    ),
    "graphs of layers": Job(
        "--cuda-graph-impl transformer_engine --cuda-graph-modules attn", GRAPHS
    ),
    "graphs under their old flags": Job("--external-cuda-graph --cuda-graph-scope attn", GRAPHS),
    "Megatron's own graphs": Job("--enable-cuda-graph", GRAPHS),
    "a graph of the whole iteration": Job(
        "--cuda-graph-impl full_iteration --optimizer-cuda-graph --eval-iters 0",
        GRAPHS,
        # No Python runs in the later iterations, so nothing can strike there.
        FIRST_KILL,
        never=f"kill, {LOST_GPU}, stop, {EARLY_KILL}, {POWER_CUT}",
    ),
}

PARALLELISM = {
    "tensor parallelism": Job(
        """
--sequence-parallel --tensor-parallel-num-sequence-shards 2
--recompute-granularity full --recompute-method uniform --recompute-num-layers 1
--nccl-communicator-config-path nccl.yaml
--distributed-timeout-minutes 5 --distributed-timeout-seconds-after-init 200
--flight-recorder-dump-path flights --flight-recorder-trace-buffer-size 100
 --no-flight-recorder-dump-on-timeout --flight-recorder-include-stack-trace
 --no-flight-recorder-include-only-active --no-flight-recorder-extra-dump-on-exec
--use-tp-pp-dp-mapping
--check-weight-hash-across-dp-replicas-interval 2""",
        TP2,
        LOST_GPU,
        ranks=2,
    ),
    "distributed activations": Job(
        """
--recompute-granularity full --recompute-method uniform --recompute-num-layers 1
 --distribute-saved-activations
--log-device-memory-used""",
        TP2,
        EARLY_KILL,
        ranks=2,
    ),
    "sharded weights": Job(
        """
--tensor-parallel-num-weight-shards 2 --gtp-remat-reduce-scatter-with-fp32-accumulation""",
        f"{SHARDED} --disable-bias-linear",
        ranks=2,
    ),
    "uneven stages": Job(
        """
--decoder-first-pipeline-num-layers 1 --decoder-last-pipeline-num-layers 2 --num-layers 3
--pipeline-model-parallel-comm-backend nccl
--no-overlap-p2p-communication
--timing-log-level 2 --timing-log-option all --no-barrier-with-level-1-timing
--empty-unused-memory-level 2
--train-sync-interval 2""",
        PP2,
        LOST_GPU,
        ranks=2,
    ),
    "virtual stages": Job(
        """
--account-for-embedding-in-pipeline-split --account-for-loss-in-pipeline-split
--overlap-p2p-communication-warmup-flush
--microbatch-group-size-per-virtual-pipeline-stage 4
--overlap-grad-reduce --overlap-param-gather --overlap-param-gather-with-optimizer-step
 --ckpt-format torch
--no-align-grad-reduce --no-align-param-gather""",
        f"{PP2} {SHARDED} --num-virtual-stages-per-pipeline-rank 2 --num-layers 6",
        ranks=2,
    ),
    "layers for each virtual stage": Job(
        """
--num-layers-per-virtual-pipeline-stage 1 --num-layers 4
--ddp-reduce-scatter-with-fp32-accumulation --grad-reduce-in-bf16""",
        # With dropout, rounding alone changes one gradient norm by a quarter, under torchrun too.
        f"{PP2} {SHARDED} --hidden-dropout 0 --attention-dropout 0",
        LOST_GPU,
        ranks=2,
    ),
    "a layout of stages": Job(
        """
--pipeline-model-parallel-layout Et|t|t|mL --num-layers 3 --mtp-num-layers 1 --mtp-standalone
""",
        f"{PP2} {LLAMA}",
        "stop",
        ranks=2,
    ),
    "context parallelism": Job(
        """
--cp-comm-type a2a
--no-create-attention-mask-in-dataloader""",
        f"{SHARDED} --context-parallel-size 2",
        ranks=2,
    ),
    "data parallelism": Job(
        """
--overlap-grad-reduce --overlap-param-gather --ddp-bucket-size 5000
--ddp-pad-buckets-for-high-nccl-busbw
--ddp-average-in-collective
--ddp-param-name-patterns-for-fp32-local-accumulation *norm* --grad-reduce-in-bf16
--data-parallel-random-init
--disable-gloo-process-groups
--dataloader-type cyclic --no-data-sharding
--ckpt-fully-parallel-load --ckpt-fully-parallel-load-exchange-algo gather_rounds
 --ckpt-fully-parallel-load-per-rank-objects""",
        SHARDED,
        "stop",
        ranks=2,
    ),
    "several optimizer instances": Job(
        """
--num-distributed-optimizer-instances 2
--ddp-num-buckets 2 --overlap-grad-reduce
--no-gradient-reduce-div-fusion
--dist-ckpt-optim-fully-reshardable --distrib-optim-fully-reshardable-mem-efficient""",
        SHARDED,
        ranks=2,
    ),
    "Megatron-FSDP": Job(
        """
--megatron-fsdp-main-grads-dtype fp32 --megatron-fsdp-grad-comm-dtype fp32
--megatron-fsdp-main-params-dtype bf16
--megatron-fsdp-enable-fine-grained-param-gather
--fsdp-double-buffer --megatron-fsdp-max-pool-double-buffer
 --fsdp-db-use-persist-buf-on-alloc-fail
--suggested-communication-unit-size 1000
--no-strict-fsdp-dtensor-load
--init-model-with-meta-device""",
        FSDP,
        ranks=2,
        variables=MANY_CONNECTIONS,
    ),
    "hybrid sharding": Job(
        """
--num-distributed-optimizer-instances 2 --outer-dp-sharding-strategy optim
 --enable-full-sharding-in-hsdp --hfsdp-param-gather-overlap""",
        f"{FSDP} --megatron-fsdp-main-grads-dtype fp32",
        ranks=2,
        variables=MANY_CONNECTIONS,
    ),
    "Megatron-FSDP 2": Job(
        """
--data-parallel-sharding-strategy optim_grads
--no-megatron-fsdp-padded-shards""",
        f"""{FSDP} --megatron-fsdp-version 2 --untie-embeddings-and-output-weights
--use-distributed-optimizer OFF --megatron-fsdp-main-grads-dtype fp32""",
        ranks=2,
        variables=MANY_CONNECTIONS,
    ),
}

DATA = {
    "a schedule in samples": Job(
        """
--lr-decay-samples 30 --lr-warmup-samples 4
--lr-decay-style WSD --lr-wsd-decay-samples 12
--step-lr-rescale-schedule 0:1,20:0.5 --step-lr-rescale-warmup-samples 8
--eval-global-batch-size 2 --eval-micro-batch-size 2
--start-eval-at-iter 4
--eval-empty-cuda-cache
--rampup-batch-size 2 2 8
--manual-gc --manual-gc-interval 2 --no-manual-gc-eval""",
        "--train-samples 32 --train-iters OFF",
    ),
    "a growing batch": Job(
        "--step-batch-size-schedule 0:2,64:4,320:6 --global-batch-size OFF --save OFF",
        "--dataloader-type cyclic",
        story=LOST_GPU,
        never=f"stop, {EARLY_STOP}",
    ),
    "skipped iterations": Job(
        """
--iterations-to-skip 2 6
--max-steps 20
--decrease-batch-size-if-needed --global-batch-size 5 --micro-batch-size 2
 --eval-global-batch-size 4
--num-workers 1 --no-pin-memory --no-persistent-workers
--data-args-path blend.txt --data-path OFF
--no-mmap-bin-files --num-dataset-builder-threads 2 --mid-level-dataset-surplus 0.5
--allow-ambiguous-pad-tokens --null-tokenizer-pad-id 40""",
    ),
    "several validation sets": Job(
        """
--multiple-validation-sets --valid-data-path web code --validation-set-names one two
 --test-data-path OFF --full-validation""",
        f"{NO_BLEND} --train-data-path web --valid-data-path code --test-data-path web",
        LOST_GPU,
    ),
    "a path for each split": Job(
        "--test-data-path web", f"{NO_BLEND} --train-data-path web --valid-data-path code", "stop"
    ),
    "cached indexes": Job(
        """
--dataloader-fast-cache-load
--dataloader-defer-npy-index-mmap
--per-dataset-sequences-path sequences.json""",
        f"{NO_BLEND} --per-split-data-args-path splits.json",
        earlier="--save OFF --load OFF",
    ),
    "documents that do not see each other": Job(
        "--dataloader-inter-document-masking", "--bf16", LOST_GPU
    ),
    "packed sequences": Job(
        """
--pad-packed-seq-alignment 4
--sft-loss-log-mode microbatch""",
        f"""{MOCK} --bf16 --use-varlen-dataset --varlen-mock-dataset-config-json lengths.json
--sequence-packing-scheduler dp_balanced --max-seqlen-per-dp-cp-rank 16 --null-tokenizer-pad-id 0
--no-create-attention-mask-in-dataloader --calculate-per-token-loss""",
    ),
    "filling in the middle": Job(
        """
--fim-rate 0.6 --fim-spm-rate 0.4
--fim-split-sample A --fim-fragment-rate 0.5
--fim-no-prefix B
--tokenizer-hf-no-include-special-tokens
--trust-remote-code""",
        FILLING_IN,
    ),
}

CHECKPOINTS = {
    "schedules from the checkpoint": Job(
        """
--use-checkpoint-opt_param-scheduler --weight-decay 0.05
--exit-on-missing-checkpoint
--auto-detect-ckpt-format
--dist-ckpt-strictness log_all
--no-ckpt-load-validate-sharding-integrity
--no-initialization
--no-save-tokenizer-assets""",
        earlier=f"{HALF} --weight-decay 0.5",
        never=RESUMED,
    ),
    "a new schedule and optimizer": Job(
        """
--override-opt_param-scheduler --lr 0.02
--no-load-optim --load-main-params-from-ckpt
--no-load-rng
--ckpt-step 2""",
        SHARDED,
        earlier=HALF,
        never=RESUMED,
    ),
    "fine-tuning": Job(
        """
--finetune --load base
--use-checkpoint-args --use-mp-args-from-checkpoint-args
 --no-use-tokenizer-model-from-checkpoint-args""",
        story=FIRST_KILL,
        earlier=BASE,
    ),
    "a pretrained checkpoint": Job("--pretrained-checkpoint base", story=POWER_CUT, earlier=BASE),
    "another iteration": Job(
        "--load base --override-ckpt-iteration 0 --override-opt-param-scheduler",
        story=EARLY_KILL,
        earlier=BASE,
    ),
    "upcycling": Job(
        "--moe-use-upcycling --load base --num-experts 2",
        "--disable-bias-linear",
        FIRST_KILL,
        earlier=BASE,
        script=USER / "upcycle.py",
    ),
    "asynchronous saves": Job(
        """
--async-ckpt-cpu-priority 5 --async-ckpt-io-priority 2
--async-write-results-mp-mode spawn
--dist-ckpt-workers 2
--ckpt-assume-constant-structure
--verify-integrity
--save-retain-interval 8 --save-interval 2
--ckpt-fully-parallel-save --ckpt-fully-parallel-save-process-group ep_dp
--ckpt-fully-parallel-load --ckpt-fully-parallel-load-process-group ep_dp
--ckpt-pg-tensors-cache-path distribution --ckpt-pg-tensors-cache-create""",
        f"{EXPERTS} {ASYNCHRONOUS}",
        "stop",
    ),
    "rolling checkpoints": Job(
        """
--non-persistent-ckpt-type global --non-persistent-save-interval 3
 --non-persistent-global-ckpt-dir rolling
--no-ckpt-fully-parallel-save
--dist-ckpt-save-pre-mcore-014
--use-dist-ckpt --dist-ckpt-format torch_dist
--exit-duration-in-mins 60
--exit-signal-handler --exit-signal SIGUSR2
--exit-signal-handler-for-dataloader""",
        SHARDED,
        "stop",
    ),
}

OBSERVATION = {
    "dumps of tensors": Job(
        """
--save-params-interval 2
--save-activations-interval 3
--save-wgrads-interval 2
--save-dgrads-interval 3
--tensor-metrics layer-param-l2:2
--log-progress""",
        "--bf16",
    ),
    "logs": Job(
        """
--log-params-norm --log-num-zeros-in-grad --log-throughput
--tensorboard-dir curves --tensorboard-log-interval 2 --tensorboard-queue-size 5
 --log-timers-to-tensorboard --no-log-loss-scale-to-tensorboard --log-validation-ppl-to-tensorboard
 --log-memory-to-tensorboard --log-world-size-to-tensorboard
--log-memory-interval 2
--logging-level 10
--wandb-project sweep --wandb-exp-name logs --wandb-save-dir tracked --wandb-entity nobody
 --wandb-run-id one
--app-tag-run-name logs --app-tag-run-version 1.0.0 --one-logger-project sweep
 --one-logger-run-name logs --one-logger-async --no-one-logger OFF
--otel-enabled --otel-service-name sweep --otel-span-groups full""",
        variables={"WANDB_MODE": "offline"},
    ),
    "profiles": Job(
        """
--profile --use-pytorch-profiler --profile-step-start 5 --profile-step-end 7 --profile-ranks 0
 --pytorch-profiler-collect-shapes --pytorch-profiler-collect-callstack --tensorboard-dir curves
--record-shapes --nvtx-ranges
--log-straggler --straggler-minmax-count 2 --disable-straggler-on-startup""",
    ),
    "Megatron's reruns": Job(
        """
--check-for-spiky-loss --spiky-loss-factor 5
--check-for-large-grads
--result-rejected-tracker-filename rejected.txt
""",
        story="healthy",
    ),
    "a report of determinism": Job(
        """
--rerun-mode report_determinism_stats
--deterministic-mode
--log-interval 3""",
        story="healthy",
        variables={"NCCL_ALGO": "Ring", "NVTE_ALLOW_NONDETERMINISTIC_ALGO": "0"},
    ),
}

CHECKPOINTS["upcycling in a second launch"] = replace(CHECKPOINTS["upcycling"], story=POWER_CUT)

JOBS = MODELS | EXPERT_JOBS | PRECISION | PARALLELISM | DATA | CHECKPOINTS | OBSERVATION
