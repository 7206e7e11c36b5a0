"""Launch lines on which everstep's loop is compared with Megatron's, and the flags in none of them.

Values are far from their defaults, so that a flag that is ignored changes a loss or a norm.
"""

import json
from typing import NamedTuple

BASE = """--num-layers 2 --hidden-size 32 --num-attention-heads 4 --seq-length 16 --vocab-size 62
--max-position-embeddings 16 --make-vocab-size-divisible-by 16 --tokenizer-type NullTokenizer
--micro-batch-size 2 --lr 0.01 --adam-eps 1e-5 --init-method-std 0.2 --eval-interval 100
--eval-iters 0 --hidden-dropout 0 --attention-dropout 0 --log-interval 1 --num-workers 0
--no-one-logger --no-gradient-accumulation-fusion"""
EXACT_GELU = "--no-bias-gelu-fusion"
"""Megatron's fused kernel approximates GELU by a tanh, and CPUs have no fused kernels."""
DATA = "--data-path FOLDER/one --split 9,1,0"
STEPS = "--train-iters 5 --global-batch-size 4"
USUAL = f"{DATA} {STEPS}"
MASKED = "--eod-mask-loss --calculate-per-token-loss"
LLAMA = "--swiglu --normalization RMSNorm --disable-bias-linear --position-embedding-type rope"
EXPERTS = f"{USUAL} {LLAMA} --num-experts 4 --moe-ffn-hidden-size 16"
LATENT = """--multi-latent-attention --kv-lora-rank 12 --qk-head-dim 8 --qk-pos-emb-head-dim 8
--v-head-dim 16 --no-rope-fusion"""
BLOCKS = {
    "hidden_act": "silu",
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "num_attention_heads": 4,
    "tie_word_embeddings": True,
    "rope_theta": 10000,
    "rope_scaling": {"factor": 8.0},
    "block_configs": [
        {"attention": {"n_heads_in_group": 2}, "ffn": {"ffn_hidden_size": columns}}
        for columns in (24, 40)
    ],
}
FILES = {
    "blocks.json": json.dumps(BLOCKS),
    "blend.txt": "1 FOLDER/one 3 FOLDER/two",
    "splits.json": json.dumps(
        {"train": "2 FOLDER/one 1 FOLDER/two", "valid": "FOLDER/one", "test": "FOLDER/two"}
    ),
}
"""What FOLDER holds besides the data sets `one` and `two`."""


class Case(NamedTuple):
    """`flags` follow BASE. everstep runs on CPUs, or `on_gpus` with Transformer Engine, as Megatron
    always does. `rounding` is the relative difference that losses and norms may have."""

    flags: str
    ranks: int = 1
    rounding: float = 1e-4
    on_gpus: bool = False


CASES = {
    "aux_loss": Case(
        f"""{EXPERTS} {MASKED} --moe-aux-loss-coeff 0.5 --moe-z-loss-coeff 0.05 --moe-router-topk 3
        --moe-router-pre-softmax --lr-decay-style inverse-square-root --lr-decay-iters 3
        --min-lr 1e-4 --clip-grad 0.5 --weight-decay 2 --adam-beta1 0.7 --adam-beta2 0.8
        --adam-eps 1e-3 --seed 7"""
    ),
    "float16": Case(
        f"""{DATA} --train-iters 12 --fp16 --global-batch-size 2 --initial-loss-scale 2097152
        --hysteresis 2 --loss-scale-window 3 --min-loss-scale 4 --lr-warmup-iters 3 --lr 0.003
        --attention-softmax-in-fp32""",
        rounding=1e-2,
    ),
    "bfloat16": Case(
        f"""{USUAL} {LLAMA} --bf16 --lr 0.003 --use-distributed-optimizer --overlap-grad-reduce
        --cross-entropy-loss-fusion""",
        ranks=2,
        rounding=3e-2,
    ),
    "samples": Case(
        f"""--mock-data --train-samples 26 --global-batch-size 4 {EXACT_GELU}
        --lr-warmup-samples 5 --lr-decay-samples 19
        --lr-wsd-decay-samples 9 --lr-decay-style WSD --lr-wsd-decay-style minus_sqrt --min-lr 0.001
        --decoupled-lr 0.03 --decoupled-min-lr 0.02 --untie-embeddings-and-output-weights
        --start-weight-decay 1 --end-weight-decay 1 --weight-decay-incr-style linear
        --max-position-embeddings 24 --reset-position-ids --vocab-extra-ids 5 --ffn-hidden-size 40
        --apply-layernorm-1p --norm-epsilon 0.1 --optimizer adam"""
    ),
    "ramp": Case(
        f"""{DATA} --train-iters 8
        --step-batch-size-schedule 0:2,64:4,192:6 --lr-warmup-fraction 0.3 --lr-decay-style WSD
        --lr-wsd-decay-iters 5 --lr-wsd-decay-style cosine
        --no-bias-gelu-fusion
        --squared-relu --position-embedding-type none --no-pad-vocab-size --eval-iters 1
        --eval-interval 5 --apply-residual-connection-post-layernorm"""
    ),
    "llama": Case(
        f"""--train-data-path 1 FOLDER/one 2 FOLDER/two --valid-data-path FOLDER/one
        --test-data-path FOLDER/two {STEPS} {LLAMA} {MASKED} --null-tokenizer-eod-id 3
        --null-tokenizer-pad-id 5 --allow-ambiguous-pad-tokens --group-query-attention
        --num-query-groups 2 --kv-channels 16 --rotary-base 50000 --rotary-percent 0.5
        --use-rope-scaling --rope-scaling-factor 32 --qk-layernorm --add-qkv-bias --no-rope-freq 2
        --padded-vocab-size 80 --lr-decay-style cosine --lr-warmup-iters 1 --lr-decay-iters 3"""
    ),
    "gpt_oss": Case(
        f"""{USUAL} --num-experts 4 --quick-geglu --glu-linear-offset 1 --softmax-type learnable
        --activation-func-clamp-value 0.7 --window-size 4,0 --window-attn-skip-freq 2
        --position-embedding-type yarn --rotary-scaling-factor 8 --yarn-beta-fast 2
        --yarn-original-max-position-embeddings 64 --yarn-beta-slow 0.5 --mscale 2
        --mscale-all-dim 0.5 --no-yarn-correction-range-round-to-int --weight-decay 2
        --no-bias-gelu-fusion --no-bias-dropout-fusion --moe-layer-freq [0,1]"""
    ),
    "attention": Case(
        f"""--per-split-data-args-path FOLDER/splits.json {STEPS} --qk-l2-norm
        --use-rotary-position-embeddings --rotary-interleaved --no-rope-fusion {EXACT_GELU}
        --rotary-seq-len-interpolation-factor 3 --attention-output-gate --softmax-type off-by-one
        --mlp-chunks-for-training 2 --lr-decay-style constant"""
    ),
    "local_layers": Case(
        f"""--data-args-path FOLDER/blend.txt --split 8,1,1 --mid-level-dataset-surplus 0.5 {STEPS}
        --transformer-impl local --no-masked-softmax-fusion --no-persist-layer-norm
        --attn-logit-softcapping 0.5 --no-position-embedding --position-embedding-type rope
        --no-rope-fusion --window-size 5,0 --lr-decay-style inverse-square-root
        --lr-warmup-fraction 0.1 --swiglu --no-bias-swiglu-fusion --glu-linear-offset 0.5"""
    ),
    "deepseek": Case(
        f"""{EXPERTS} {LATENT} {MASKED} --q-lora-rank 16 --qk-layernorm --rope-type yarn
        --rotary-scaling-factor 8 --original-max-position-embeddings 64 --mscale 2
        --mscale-all-dim 0.5 --num-experts 8 --moe-router-num-groups 4 --moe-router-group-topk 2
        --moe-router-topk 4 --moe-router-score-function sigmoid --moe-router-enable-expert-bias
        --moe-router-bias-update-rate 0.05 --moe-router-topk-scaling-factor 2.5
        --moe-router-load-balancing-type seq_aux_loss aux_loss --moe-aux-loss-coeff 0.5 0.3
        --moe-shared-expert-intermediate-size 16 --moe-router-dtype fp32"""
    ),
    "multi_token": Case(
        f"""{USUAL} {LLAMA} {MASKED} --mtp-num-layers 2 --mtp-loss-scaling-factor 2
        --decoupled-lr 0.02 --weight-decay 2"""
    ),
    "multi_token_by_main_tokens": Case(
        f"""{EXPERTS} {LATENT} {MASKED} --mtp-num-layers 1 --mtp-loss-scaling-factor 2
        --mtp-normalize-loss-by-main-tokens --rope-type rope --moe-aux-loss-coeff 0.5
        --untie-embeddings-and-output-weights"""
    ),
    "shared_experts": Case(
        f"""{EXPERTS} --moe-router-topk 1 --moe-router-pre-softmax --moe-apply-probs-on-input
        --moe-shared-expert-intermediate-size 16 --moe-shared-expert-gate --moe-grouped-gemm
        --activation-func-clamp-value 0.7 --moe-aux-loss-coeff 0.5 --moe-layer-recompute
        --qk-l2-norm --no-rope-freq 2"""
    ),
    "hybrid": Case(
        f"""{EXPERTS} --num-layers 4 --hybrid-layer-pattern *-*E --moe-aux-loss-coeff 0.5
        --spec megatron.core.models.hybrid.hybrid_layer_specs hybrid_stack_spec"""
    ),
    "unlike_layers": Case(
        f"""{USUAL} {LLAMA} --heterogeneous-layers-config-path FOLDER/blocks.json --use-rope-scaling
        --group-query-attention --num-query-groups 2 --use-rotary-position-embeddings"""
    ),
    "pipeline": Case(
        f"""{EXPERTS} --num-layers 4 --pipeline-model-parallel-size 2 --moe-aux-loss-coeff 0.5
        --num-layers-per-virtual-pipeline-stage 1 --tensor-model-parallel-size 2
        --sequence-parallel --recompute-granularity full --recompute-method uniform
        --recompute-num-layers 1""",
        ranks=4,
    ),
    "expert_parallel": Case(
        f"""{EXPERTS} {MASKED} --expert-model-parallel-size 2 --moe-aux-loss-coeff 0.5
        --moe-z-loss-coeff 0.05 --recompute-activations""",
        ranks=2,
    ),
    "context_parallel": Case(
        f"""{USUAL} {LLAMA} {MASKED} --context-parallel-size 2 --cp-comm-type all_gather --bf16
        --lr 0.003""",
        ranks=2,
        rounding=3e-2,
    ),
    "dense_with_expert_degree": Case(
        f"{USUAL} --expert-tensor-parallel-size 2 --disable-bias-linear {EXACT_GELU}", ranks=2
    ),
    "transformer_engine": Case(
        f"""{USUAL} --window-size 7,3 --attention-backend unfused --position-embedding-type rope
        --qk-l2-norm --no-rope-freq 2 --apply-layernorm-1p --deterministic-mode""",
        on_gpus=True,
    ),
}

NOT_COMPARED = {
    "They only choose kernels, memory or messages, so at most rounding differs.": """
        *_fusion *_fusion_impl use_fused_* fused_* *_op_fuser use_te_activation_func rmsnorm_impl
        flash_attention_version use_grouped_gemm_* *kitchen* symmetric_ar_type *_comm_backend
        use_ring_exchange_p2p overlap_p2p_comm ep_overlap_* high_priority_* clone_scatter_*
        *offload* recompute_modules distribute_saved_activations *_cp_layout batch_invariant_*
        disable_bf16_reduced_* apply_query_key_layer_scaling moe_*hybridep* moe_*_dtype
        moe_megakernel_* moe_router_padding_* enable_experimental""",
    "They only place layers on pipeline stages.": """
        decoder_*_pipeline_num_layers pipeline_model_parallel_layout account_for_*
        num_virtual_stages_per_pipeline_rank""",
    "They concern logs, saves and checks.": """
        tensorboard_dir wandb_* save save_interval save_retain_interval save_tokenizer_assets
        barrier_with_L1_time config_logger_dir test_mode""",
    "They concern inference.": """
        inference_* flash_decode cache_mla_latents mlp_chunks_for_prefill""",
    "Megatron's own code reads them in the script's tokenizer and data sets, on either loop.": """
        *tokenizer_* tiktoken_* vocab_file merge_file special_tokens metadata_path
        trust_remote_code dataloader_fast_* dataloader_defer_* mmap_bin_files
        create_attention_mask_in_dataloader num_dataset_builder_threads object_storage_*""",
    "They are other spellings of flags that are compared.": """
        pretrained_checkpoint encoder_seq_length hybrid_override_pattern
        heterogeneous_layers_config_encoded_json""",
    "They only concern initial weights, which every case takes from Megatron.": """
        perform_initialization is_hybrid_model""",
    "Only what is refused, or a model other than a GPT, reads them.": """
        mup_* qk_clip_* activation_func_tanh_clamp_scale_linear mrope_section decoder_seq_length
        max_seq_length_per_sample max_seqlen_per_dp_cp_rank pad_packed_seq_alignment
        residual_stream_* moe_shortcut_parallel""",
    "Other values than the default are refused when the script calls pretrain.": """
        dataloader_type rampup_batch_size lr_warmup_init embedding_init_method_std""",
    "FP8 and FP4 scales depend on the shards, so no two layouts agree.": """
        fp8* fp4* *_in_bf16 first_last_layers_bf16 cross_entropy_mxfp8_grad""",
    "Their layers are Megatron's own, and need GPU packages or layer specs that tests lack.": """
        experimental_attention_variant dsa_* csa_* gdn_* gdp_* linear_* *mamba_* *mhc*
        attention_latent_norm_epsilon output_projection_*""",
}
"""Why accepted flags are in no case, with patterns of their names in `args`."""
