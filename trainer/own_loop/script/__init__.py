"""Runs a script's model, data and loss on everstep's own loop.

From the same weights, a script gets Megatron's losses, gradient norms and learning rates, apart
from these differences:

- Initial weights and dropout masks do not depend on the parallel layout, and differ from
  Megatron's.
- Attention dropout has no fused kernel. Pass `--attention-dropout 0` unless you need Megatron's
  default of 0.1.
- Every token has the same weight in the loss, as with `--calculate-per-token-loss`. Megatron's
  default differs if microbatches have different numbers of masked tokens.
- The float16 loss scale applies to each microbatch's mean loss, so gradients overflow at another
  scale.
- Without Transformer Engine, GELU is exact, as with `--no-bias-gelu-fusion`.
- Validation uses the weights from the start of a step, so the final weights are not evaluated.
- The options --recompute-method, --recompute-num-layers and --recompute-modules are ignored.
- `aux_loss` and the MTP loss depend on which samples share a microbatch, so they change with
  train.batch_tolerance or another microbatch size.

The script also sees a different environment:

- In data sets, `forward_step` and the loss function, `parallel_state` and `get_args()` report a
  single rank. The model's layers see their real process group. `args.iteration` is the current
  step.
- The model passed to `forward_step` exposes no parameters. Without labels, it returns all logits on
  every TP rank.
- The model builder must return an unwrapped `GPTModel` or `HybridModel`. Declare the sharded axes
  of custom layers in the `everstep_axes` attribute of the `TransformerConfig`.
- Values that the loss function reports go to `metrics` in `steps.jsonl`, and to TensorBoard or W&B.
  During validation, `NAME` is logged as `valid NAME`.
- The callbacks `on_train_step_end`, `on_eval_end` and `on_train_end` run in one worker, without the
  model or optimizer.
- A resume at another TP degree must keep the vocabulary size with --padded-vocab-size.

A Megatron checkout next to the script is used if it matches the installed version or is on
`PYTHONPATH`. Every command that reads a script's job file needs that script, and controllers and
agents also need the training data. With a CPU build of torch, a script that you start with plain
`python` needs `python -m pip install triton` to import megatron-core 0.18 or later.
"""
