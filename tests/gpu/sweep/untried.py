"""Why a flag of Megatron is in no job of the `catalog`. A name may have wildcards."""

UNTRIED = {
    "Only inference and reinforcement learning read it.": """
        inference-* rl-* grpo-* refit-* perform-rl-step langrl-env-config flash-decode
        batch-invariant-* moe-ep-invariant-combine symmetric-ar-type nccl-all-reduce-for-prefill
        moe-training-matches-inference moe-pad-experts-for-cuda-graph-inference cache-mla-latents
        mlp-chunks-for-prefill max-tokens-to-oom use-legacy-static-engine decode-only-cuda-graphs
        enable-chunked-prefill num-speculative-tokens mamba-replay-* mamba-inference-* host
        coordinator-host disagg-* use-same-sampling-seed-across-dp-ranks stream-ckpt-dequant
    """,
    "Only other scripts read it, such as those for BERT, T5 and images.": """
        decoder-num-layers decoder-seq-length relative-attention-* bert-* output-bert-embeddings
        sample-rate mask-* short-seq-prob vocab-extra-ids mrope-section dino-* vision-* img-*
        swin-* num-classes num-channels patch-dim classes-fraction data-per-class-fraction
        head-lr-mult iter-per-epoch train-full-dataset lazy-mpu-init yaml-cfg
    """,
    "everstep switches it off, as docs/differences.md says.": """
        inprocess-* adlr-* enable-ft-package calc-ft-timeouts ft-* fault-injector-* no-save-optim
        no-save-rng replication* non-persistent-local-*
    """,
    "It needs a kernel, a network or a driver that the emulator lacks.": """
        *tp-comm-* *nccl-ub disable-symmetric-registration fsdp-manual-registration *sharp*
        use-ring-exchange-p2p triton-autotune-* flash-attention-version *kitchen* rmsnorm-impl
        defer-embedding-wgrad-compute wgrad-deferral-limit gdn-*-fusion gdp-* mamba-kernel-backend
        disable-mamba-mem-eff-path mamba-training-ssm-states-dtype use-fused-mhc mhc-fused-backend
        moe-*deepep* moe-*hybridep* moe-virtual-expert-load-balance moe-megakernel-*
        moe-ncclep-zero-copy moe-dispatch-fwd-dtype moe-combine-bwd-dtype moe-paged-stash*
        moe-expert-rank-capacity-factor moe-use-grouped-tensor moe-single-grouped-*
        use-grouped-gemm-for-* *-glu-interleave-size cross-entropy-mxfp8-grad
        dsa-indexer-kpool-use-quantization record-memory-history memory-snapshot-path log-energy
        pytorch-profiler-collect-chakra gpu-sniff-test-interval
    """,
    "It needs emerging-optimizers, of which no release works with this Megatron.": """
        muon-* lion-* moe-router-skip-muon layer-wise-param-layout
    """,
    "It needs a user's own tokenizer, quantizer, text or logits.": """
        tokenizer-* no-tokenizer-sentencepiece-* tiktoken-* chat-template use-gigatoken sft sft-*
        *-quantizer-factory fp4-recipe te-precision-config-file dump-param-to-param-group-map
        logits-load-* object-storage-cache-path varlen-sbhd-validation
    """,
    "The sweep's job with it fails under torchrun too.": """
        use-cpu-initialization init-method-xavier-uniform config-logger-dir
        skip-sync-grad-norm-across-mp error-injection-* freeze-all-layers logits-save-*
        dsa-indexer-mode dsa-fwd-use-dense-attn dsa-reset-indexer-on-load
        phase-transition-iterations *torch-fsdp2*
    """,
    "It has no other value, or Megatron only keeps it for old commands or checkpoints.": """
        async-strategy moe-grouped-gemm disable-msc local-rank batch-size warmup
        model-parallel-size checkpoint-activations mtp-hybrid-override-pattern
        heterogeneous-layers-config-encoded-json
    """,
    "It trains nothing, or ends the job early. The conformance suite has the first two.": """
        skip-train exit-interval ckpt-convert-* fake-process-group
    """,
    "tests/buckets has it.": "enable-msc",
    "It opens a port that jobs side by side would share.": """
        straggler-ctrlr-port run-workload-inspector-server
    """,
    "No job has the combination of layers or parallelism that it needs yet.": """
        hierarchical-context-parallel-sizes *dynamic-context-parallel* *-cp-layout linear-cp-mode
        gdn-conv-pad-alignment expert-tensor-parallel-num-weight-shards gtp-remat-opt-in-modules
        expert-*-sharding-strategy expert-num-distributed-optimizer-instances
        overlap-outer-communication keep-fp8-transpose-cache distributed-backend
        overlap-dispatch-backward-with-experts-wgrad cuda-graph-pair-hybrid-layers
        cuda-graph-thd-max-packed-sequences mhc-recompute-attn-cuda-graph-split
        delay-offload-until-cuda-graph fine-grained-offloading-buffer-size-gib
        residual-stream-recompute-num-layers moe-upcycling-granularity
    """,
}
