"""pretrain_numbered.py with the habits of forks. Each `--habit=NAME` calls the function NAME."""

import runpy
import sys
from pathlib import Path
from unittest.mock import patch

import torch
from megatron.core import mpu, tensor_parallel
from megatron.core.models.common.language_module.language_module import LanguageModule
from megatron.core.models.gpt import GPTModel
from megatron.core.pipeline_parallel.schedules import (
    forward_backward_no_pipelining,
    get_forward_backward_func,
)
from megatron.core.utils import unwrap_model
from megatron.training import get_args, global_vars, training
from megatron.training.datasets import data_samplers
from torch.distributed import all_reduce

OLD_TOKENS = 40


def wrap(owner, name):
    """Like most scripts, this does without `functools.wraps`."""
    plain = getattr(owner, name)
    return lambda new: setattr(owner, name, lambda *args, **kwargs: new(plain, *args, **kwargs))


def frozen_rows():
    @wrap(training, "finalize_model_grads")
    def _(finalize, model, *args, **kwargs):
        finalize(model, *args, **kwargs)
        table = unwrap_model(model[0]).embedding.word_embeddings
        table.weight.main_grad[: max(0, OLD_TOKENS - table.vocab_start_index)] = 0


def clipped_values():
    """This is right only on the gradient of the whole batch, at its final scale."""

    @wrap(training, "finalize_model_grads")
    def _(finalize, model, *args, **kwargs):
        finalize(model, *args, **kwargs)
        for parameter in model[0].parameters():
            parameter.main_grad.clamp_(-0.01, 0.01)


def own_schedule():
    def schedule(**kwargs):
        return forward_backward_no_pipelining(**kwargs)

    training.get_forward_backward_func = lambda *_, **__: schedule


def imported_schedule():
    @wrap(training, "train_step")
    def _(step, *args, **kwargs):
        return step(*args[:6], forward_backward_no_pipelining, *args[7:], **kwargs)


def tempered_loss():
    @wrap(LanguageModule, "compute_language_model_loss")
    def _(loss, model, labels, logits):
        return loss(model, labels, logits / 2)


def label_smoothing():
    @wrap(LanguageModule, "compute_language_model_loss")
    def _(_, model, labels, logits):
        whole = tensor_parallel.gather_from_tensor_model_parallel_region(logits).permute(1, 2, 0)
        return torch.nn.functional.cross_entropy(
            whole, labels, reduction="none", label_smoothing=0.1
        )


def z_loss_in_model():
    @wrap(GPTModel, "_postprocess")
    def _(postprocess, model, *, labels, **kwargs):
        logits = postprocess(model, labels=None, **kwargs)
        z = tensor_parallel.gather_from_tensor_model_parallel_region(logits).logsumexp(-1)
        return (
            model.compute_language_model_loss(labels, logits.transpose(0, 1).clone()) + 1e-4 * z**2
        )


def gathered_logits():
    @wrap(GPTModel, "forward")
    def _(forward, model, *args, labels, **kwargs):
        scores = forward(model, *args, runtime_gather_output=True, **kwargs).log_softmax(-1)
        return -0.9 * scores.gather(-1, labels[..., None])[..., 0] - 0.1 * scores.mean(-1)


def annealed_loss():
    """The loop changes a flag, the config, a closure, and a tensor that the last stage has."""
    models = []
    weight = 1.0

    @wrap(GPTModel, "__init__")
    def _(build, model, *args, **kwargs):
        build(model, *args, **kwargs)
        model.temperature = torch.ones((), device="cuda")
        models.append(model)

    @wrap(training, "training_log")
    def _(log, *args, **kwargs):
        nonlocal weight
        weight += 0.1
        get_args().loss_terms = (*getattr(get_args(), "loss_terms", ()), 0.1)
        models[0].config.offset = weight / 2
        if models[0].post_process:
            models[0].temperature.data.mul_(0.8)
        return log(*args, **kwargs)

    @wrap(GPTModel, "forward")
    def _(forward, model, *args, **kwargs):
        output = forward(model, *args, **kwargs)
        if not model.post_process:
            return output
        scale = weight + sum(getattr(get_args(), "loss_terms", ())) + model.temperature
        return scale * output + getattr(model.config, "offset", 0)


def swapped_function():
    @wrap(training, "checkpoint_and_decide_exit")
    def _(end_step, *args, **kwargs):
        # If this comes before a recovery's first commit, new processes must find it again.
        if training.get_train_state().iteration >= 3:
            training.penalty = lambda loss: loss
        return end_step(*args, **kwargs)


def reduced_for_logging():
    @wrap(training, "train")
    def _(train, forward_step, *args, **kwargs):
        def forward(*more):
            output, loss_function = forward_step(*more)

            def reduced(losses):
                loss, tokens, report = loss_function(losses)
                torch.distributed.all_reduce(report["lm loss"], group=mpu.get_data_parallel_group())
                return loss * 1, tokens, report

            return output, reduced

        return train(forward, *args, **kwargs)


def counted_tokens():
    """`forward_step` adds up the tokens of all replicas, but only for its own records."""
    total = 0

    @wrap(training, "train")
    def _(train, forward_step, *args, **kwargs):
        def forward(*more):
            nonlocal total
            all_reduce(tokens := torch.full((), 32).cuda(), group=mpu.get_data_parallel_group())
            total += tokens.item()
            return forward_step(*more)

        return train(forward, *args, **kwargs)


def two_calls():
    @wrap(training, "train")
    def _(train, forward_step, *args, **kwargs):
        def forward(iterator, model):
            batch = next(iterator)
            with torch.no_grad():
                forward_step(iter([batch]), model)
            return forward_step(iter([batch]), model)

        return train(forward, *args, **kwargs)


def gathered_on_one_rank():
    """All TP ranks meet in `forward_step`, but only the first gathers across the replicas."""

    @wrap(training, "train")
    def _(train, forward_step, *args, **kwargs):
        def forward(*more):
            all_reduce(one := torch.ones(1).cuda(), group=mpu.get_tensor_model_parallel_group())
            if mpu.get_tensor_model_parallel_rank() == 0:
                every = [one.clone() for _ in range(mpu.get_data_parallel_world_size())]
                torch.distributed.all_gather(every, one, group=mpu.get_data_parallel_group())
            return forward_step(*more)

        return train(forward, *args, **kwargs)


def penalized_weights():
    @wrap(training, "train")
    def _(train, forward_step, *args, **kwargs):
        def forward(iterator, model):
            output, loss_function = forward_step(iterator, model)
            weight = unwrap_model(model).decoder.final_layernorm.weight
            return output, lambda losses: loss_function(losses + weight.square().mean())

        return train(forward, *args, **kwargs)


def varying_draws():
    """Only a microbatch's samples decide how many random numbers it draws."""

    @wrap(GPTModel, "forward")
    def _(forward, model, tokens, *args, **kwargs):
        for _ in range(int(tokens[0, 0])):
            torch.rand(1, device="cuda")
        return forward(model, tokens, *args, **kwargs)


def seeds_by_replica():
    @wrap(training, "setup_model_and_optimizer")
    def _(set_up, *args, **kwargs):
        built = set_up(*args, **kwargs)
        torch.cuda.manual_seed(mpu.get_data_parallel_rank())
        return built


def late_mean_of_all_replicas():
    @wrap(training, "train")
    def _(train, forward_step, *args, **kwargs):
        def forward(*more):
            output, loss_function = forward_step(*more)
            if global_vars.get_train_state().iteration < 2:
                return output, loss_function
            all_reduce(mean := output.detach().mean(), group=mpu.get_data_parallel_group())
            return output / mean.item(), loss_function

        return train(forward, *args, **kwargs)


def own_evaluation():
    """Like Primus, it evaluates with a schedule that it has imported itself."""

    @wrap(training, "evaluate")
    def _(evaluate, *args, **kwargs):
        with patch.object(training, "get_forward_backward_func", get_forward_backward_func):
            return evaluate(*args, **kwargs)


def reversed_samples():
    @wrap(data_samplers.MegatronPretrainingRandomSampler, "__iter__")
    def _(batches, sampler):
        return ([sampler.total_samples - 1 - it for it in batch] for batch in batches(sampler))


def tokens_of_all_replicas():
    @wrap(training, "train")
    def _(train, forward_step, *args, **kwargs):
        def forward(*more):
            output, loss_function = forward_step(*more)

            def normalized(losses):
                loss, tokens, report = loss_function(losses)
                torch.distributed.all_reduce(tokens, group=mpu.get_data_parallel_group())
                return loss, tokens, report

            return output, normalized

        return train(forward, *args, **kwargs)


for word in [word for word in sys.argv if word.startswith("--habit=")]:
    sys.argv.remove(word)
    globals()[word.removeprefix("--habit=")]()
runpy.run_path(str(Path(__file__).with_name("pretrain_numbered.py")), run_name="__main__")
