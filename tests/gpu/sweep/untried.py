"""Why a flag of Megatron is in no job of the `catalog`."""

UNTRIED = {
    "Only inference and reinforcement learning read it, and no job of the sweep generates text.": """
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
        head-lr-mult iter-per-epoch train-full-dataset lazy-mpu-init sft sft-mock-* sft-tokenizer-*
    """,
    "everstep switches it off, as docs/differences.md says.": """
        inprocess-* adlr-* enable-ft-package calc-ft-timeouts ft-* fault-injector-* no-save-optim
        no-save-rng replication* non-persistent-local-*
    """,
}
