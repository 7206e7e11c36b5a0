"""Runs the global batch on fewer replicas, padded with zero-weight dummy microbatches.

A real microbatch is weighted exactly as at the job's original size, so its backward pass has the
same values, rounding and overflows. Megatron then averages over the remaining replicas instead of
the original number of replicas. The gradient and the logged losses are corrected by the ratio of
these two numbers, and for the microbatches that the step defers or catches up.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property, partial, wraps
from typing import Any
from unittest.mock import patch

import torch

from everstep.trainer.features.fewer_replicas import audit, collectives, groups
from everstep.trainer.features.fewer_replicas.batch import Replicas
from everstep.trainer.features.fewer_replicas.dummies import LastMicrobatch, loss_of_script
from everstep.trainer.features.fewer_replicas.random_numbers import RandomNumbers, Sizes
from everstep.trainer.features.fewer_replicas.recomputation import recomputing
from everstep.trainer.hooks import hooks, library
from everstep.trainer.hooks.wrapping import Call

_MARK = "everstep_is_padding"
"""The attribute that marks the outputs of a dummy microbatch for its backward pass."""


@dataclass
class _Step:
    """One call of Megatron's schedule, for training or evaluation."""

    replicas: Replicas
    full_count: int
    uncorrected: list[Any]
    """The model chunks whose gradients are still averages over the remaining replicas."""
    audit: audit.Audit | None
    """What watches the script's `forward_step` and loss function. An evaluation has none."""
    is_padding: bool = False
    """Whether the current forward or backward pass belongs to a dummy microbatch. Backward passes
    matter because, with recomputation, the router adds its losses and counts its tokens only there.
    """
    started: Counter[int] = field(default_factory=Counter)
    """The number of forward passes that each model chunk has started."""
    batches: Counter[int] = field(default_factory=Counter)
    """The number of batches that were read from each iterator."""
    needed: set[int] = field(default_factory=set)
    """The iterators that the script reads. A dummy discards a batch even from the others."""
    chunks: int = 1
    chunk: int = 0
    """The number of the model chunk whose forward pass has begun last."""
    random: RandomNumbers | None = None
    """What moves the generators, until the last forward pass has ended."""
    has_same_masks: bool = False
    last: dict[int, LastMicrobatch] = field(default_factory=dict)
    """What the dummy microbatches of each model chunk repeat."""
    recording: LastMicrobatch | None = None
    """The one of those whose forward pass is running."""

    @cached_property
    def original_indexes(self) -> list[int]:
        """The place of each of this rank's microbatches in its original replica."""
        return self.replicas.original_indexes(self.full_count)

    @property
    def ratio(self) -> float:
        """The factor that turns Megatron's gradient into a mean over the step's microbatches."""
        assumed = self.replicas.remaining * self.full_count
        return assumed / self.replicas.total_count(self.full_count)

    @property
    def logged_ratio(self) -> float:
        """The factor that corrects a logged loss for the changed number of data-parallel replicas.

        The corrected loss is a mean over the real microbatches, without those that ran on
        reduced-TP replicas.
        """
        share = max(1, len(self.replicas.microbatch_range(self.full_count)))
        return self.replicas.remaining * self.full_count / share

    @property
    def padded_ratio(self) -> float:
        """The factor that removes dummy microbatches from a mean that counted them with loss 0."""
        return self.logged_ratio * self.replicas.padded_count(self.full_count) / self.full_count


class Padding:
    """The hooks that add dummy microbatches to a step. They do nothing outside steps.

    `found` gets what each step has done. If `first_rank_reads`, rank 0 always reads within the
    schedule. For `evaluation_count`, see `Loaders`.
    """

    def __init__(
        self,
        replicas: Callable[[], Replicas],
        found: audit.Audit,
        evaluation_count: Callable[[], int] = int,
        *,
        keeps_random_numbers: bool = True,
        first_rank_reads: bool = False,
    ) -> None:
        self._replicas = replicas
        self._evaluation_count = evaluation_count
        self._evaluated: list[Any] = []
        """The data iterator of the evaluation that is running, if one is."""
        self._keeps_random_numbers = keeps_random_numbers
        self._audit = found
        hooks.replace(audit, "current", self._audit)
        collectives.attach()
        self._first_rank_reads = first_rank_reads
        self._has_graph = False
        """Whether a full-iteration graph reads the batches, and may replay the schedule unseen."""
        self._step: _Step | None = None
        self._sizes: dict[bool, Sizes] = {True: {}, False: {}}
        """The random numbers that the passes draw, in training and in evaluation."""
        self.last_trained: Replicas | None = None
        """The division of the latest training step."""

    @staticmethod
    def in_steps(hook: Callable[[_Step, Call], Any]) -> Callable[[Padding, Call], Any]:
        """Turn a function of the current step into a hook that does nothing between steps."""

        @wraps(hook)
        def method(self: Padding, call: Call) -> Any:
            return hook(self._step, call) if self._step else call()

        return method

    def schedule(self, call: Call) -> Any:
        return partial(self._run_step, call())

    def evaluate(self, call: Call) -> Any:
        with patch.object(self, "_evaluated", [call.arguments.get("data_iterator")]):
            return call()

    def run_directly(self, call: Call) -> Any:
        """Pad a step for which a script's own `train_step` or `evaluate` imported the schedule."""
        from megatron.core.num_microbatches_calculator import get_num_microbatches

        def schedule(**kwargs: Any) -> Any:
            call.arguments = kwargs
            return call()

        given = call.arguments
        count = given["num_microbatches"]
        if given.get("forward_only"):
            # A script may also run the schedule on data of its own, which nobody has divided.
            is_dealt = any(given["data_iterator"] is it for it in self._evaluated)
            is_step = is_dealt and count == self._evaluation_count()
        else:
            is_step = count == get_num_microbatches()
        return self._run_step(schedule, **given) if is_step else call()

    def read_for_graph(self, call: Call) -> Any:
        """Let a full-iteration graph, which reads before the schedule, get this replica's share."""
        trains = call.arguments["training"]
        full_count = call.arguments["num_microbatches"]
        replicas = self._replicas() if trains else self._replicas().evaluating
        call.arguments["num_microbatches"] = replicas.padded_count(full_count)
        step = _Step(replicas, full_count, [], None)
        with patch.object(self, "_step", step):
            batches = call()
        if trains:
            self._has_graph = True
            self._record_samples(step)
        return batches

    def capture_layers(self, call: Call) -> Any:
        """Let Transformer Engine, which captures between steps, see a step's order and weights."""
        from megatron.core.transformer import cuda_graphs

        step = _Step(self._replicas(), cuda_graphs.get_num_microbatches(), [], None)
        count = step.replicas.padded_count(step.full_count)
        with (
            patch.object(self, "_step", step),
            patch.object(cuda_graphs, "get_num_microbatches", lambda: count),
        ):
            return call()

    def _run_step(self, schedule: Callable[..., list[Any]], **kwargs: Any) -> list[Any]:
        if self._step:  # One schedule may call another.
            return schedule(**kwargs)
        trains = not kwargs.get("forward_only")
        full_count = kwargs["num_microbatches"]
        replicas = self._replicas() if trains else self._replicas().evaluating
        chunks = kwargs["model"] if isinstance(kwargs["model"], list) else [kwargs["model"]]
        # With --freeze-all-layers, no step has a backward pass.
        is_audited = trains or (chunks[0].training and self.last_trained is None)
        watching = self._audit if is_audited else None
        self._step = step = _Step(replicas, full_count, [*chunks], watching, chunks=len(chunks))
        # A captured generator cannot be read.
        if self._keeps_random_numbers and not torch.cuda.is_current_stream_capturing():
            step.random = RandomNumbers(self._sizes[is_audited])
        kwargs["forward_step_func"] = partial(_forward, step, kwargs["forward_step_func"])
        kwargs["num_microbatches"] = count = replicas.padded_count(full_count)
        group = replicas.interleaving(full_count).group_for(count)
        self.last_trained = replicas if trains else self.last_trained
        try:
            with (
                groups.grouped(chunks[0], group, replicas.stages),
                recomputing(chunks, replicas.fit(full_count).recomputed),
            ):
                results = schedule(**kwargs)
        finally:
            self._step = None
        if is_audited:
            self._record_passes(step, len(chunks), results)
        if kwargs.get("collect_non_loss_data"):
            return results[: replicas.own_count(full_count)]
        if trains:
            # This is left to do only if the script finalizes the gradients without Megatron.
            _correct_gradient(step, chunks)
        elif _evaluates_means_of_microbatches():
            return [_weighted(report, step.padded_ratio) for report in results]
        return results

    def _record_passes(self, step: _Step, chunks: int, reports: list[Any]) -> None:
        found = self._audit
        found.has_same_masks = step.has_same_masks
        found.ran = [*step.started.values(), *[0] * (chunks - len(step.started))]
        found.checks_count = any(
            isinstance(report, dict) and "_samples_seen" not in report for report in reports or ()
        )
        if not self._has_graph:
            self._record_samples(step)

    def _record_samples(self, step: _Step) -> None:
        from megatron.core import num_microbatches_calculator as calculator

        found = self._audit
        replicas = step.replicas
        full_count = calculator.get_num_microbatches()
        found.has_run = True
        found.must_read = self._first_rank_reads and torch.distributed.get_rank() == 0
        found.real = replicas.own_count(full_count)
        found.padded = replicas.padded_count(full_count)
        found.batches = Counter({it: step.batches[it] for it in step.needed})
        found.step = library.current().current_step()
        found.planned = _planned_samples(replicas)
        found.trained = replicas.total_count(step.full_count) * calculator.get_micro_batch_size()
        found.dealt.pop(found.step - 1, None)


def _planned_samples(replicas: Replicas) -> int:
    """Return a step's samples without using a number of replicas, which Megatron may have wrong."""
    from megatron.core import num_microbatches_calculator as calculator

    plan = replicas.plan
    nominal = calculator.get_current_global_batch_size()
    schedule = type(calculator._GLOBAL_NUM_MICROBATCHES_CALCULATOR)
    if plan.largest_batch and schedule is calculator.ConstantNumMicroBatchesCalculator:
        # Without --global-batch-size, Megatron has derived even that size from its replicas.
        nominal = plan.largest_batch * plan.micro_batch_size
    size: int = calculator.get_micro_batch_size()
    return size * plan.microbatches(nominal // size, replicas.step, replicas.consumed)


def _forward(
    step: _Step, script: Callable[..., Any], iterator: Any, model: Any, *args: Any, **kwargs: Any
) -> tuple[Any, Any]:
    """Run the script's forward step, or a dummy microbatch.

    Every schedule gives each model chunk its microbatches in order, and dummy microbatches come
    last.
    """
    microbatch = step.started[id(model)]
    step.started[id(model)] += 1
    step.chunk = [*step.started].index(id(model))
    real = step.replicas.own_count(step.full_count)
    step.is_padding = microbatch >= real
    if step.random and microbatch < len(step.original_indexes):
        place = step.original_indexes[microbatch], step.chunk, step.chunks
        step.random.pass_begins(step.replicas.passes_before(step.full_count, *place))
    if step.audit:
        script = partial(step.audit.dependence.watch_forward, script)
    if microbatch + 1 == real < len(step.original_indexes):
        step.recording = step.last[step.chunk] = LastMicrobatch(model)
        return step.recording.record(script, iterator, model, *args, **kwargs)
    if not step.is_padding:
        return script(iterator, model, *args, **kwargs)  # type: ignore[no-any-return]
    if (last := step.last.get(step.chunk)) and last.can_repeat:
        return last.repeat(iterator)
    output, loss_function = script(iterator, model, *args, **kwargs)
    return output, partial(loss_of_script, loss_function)


def _evaluates_means_of_microbatches() -> bool:
    """Return whether evaluation averages per-microbatch means, as older versions do with --sft.

    Newer versions divide sums, to which dummy microbatches add nothing.
    """
    from megatron.training import global_vars

    args = global_vars._GLOBAL_ARGS
    return getattr(args, "sft", False) and not hasattr(args, "sft_loss_log_mode")


def _weighted(report: dict[str, Any], weight: float) -> dict[str, Any]:
    """Return a loss dict with the loss of each (loss, tokens) pair scaled by `weight`."""
    pairs = {name: value.view(-1) for name, value in report.items() if value.numel() == 2}
    return report | {name: torch.stack([it[0] * weight, it[1]]) for name, it in pairs.items()}


def read_batch(step: _Step, call: Call) -> Any:
    iterator = id(call.arguments["self"])
    step.batches[iterator] += 1
    if not (step.is_padding and step.last):
        step.needed.add(iterator)
    return step.audit.dependence.watch_read(call) if step.audit else call()


def end_forward(step: _Step, call: Call) -> Any:
    if step.audit:
        step.audit.has_weighted = True
    call.arguments["num_microbatches"] = step.full_count  # Megatron divides each loss by it.
    output, tokens = call()
    step.recording = None
    if step.random:
        step.random.pass_ends(step.chunk)
        if step.started.total() == step.chunks * len(step.original_indexes):
            passes = [step.replicas.original_count(step.full_count)] * step.chunks
            step.has_same_masks = step.random.step_ends(passes)
            step.random = None
    if step.is_padding:
        setattr(_first_tensor(output), _MARK, True)
        tokens = tokens * 0
    return output, tokens


def backward(step: _Step, call: Call) -> Any:
    step.is_padding = hasattr(_first_tensor(call.arguments["output_tensor"]), _MARK)
    return call()


def _first_tensor(output: Any) -> Any:
    if isinstance(output, dict):  # A MIMO model gives one for each module.
        output = list(output.values())
    return _first_tensor(output[0]) if isinstance(output, list | tuple) else output


def end_reductions(step: _Step, call: Call) -> None:
    """Correct the gradients before a script's own `finalize_model_grads` gets to see them."""
    call()
    _correct_gradient(step, call.arguments["model"])


def _correct_gradient(step: _Step, chunks: list[Any]) -> None:
    from megatron.core.utils import get_model_config

    for chunk in (each for each in chunks if each in step.uncorrected):
        step.uncorrected.remove(chunk)
        # With per-token loss, Megatron sums the replicas and divides by their tokens.
        if not get_model_config(chunk).calculate_per_token_loss:
            chunk.scale_gradients(torch.full((), step.ratio, device=torch.cuda.current_device()))


def attach_loss(step: _Step, call: Call) -> Any:
    if step.is_padding:
        setattr(call.arguments["ctx"], _MARK, True)
    return call()


def auxiliary_gradient(_: _Step, call: Call) -> Any:
    """Zero the gradient of an auxiliary loss if it belongs to a dummy microbatch.

    Zeroing the main loss does not affect that gradient. The microbatch is recognized by a mark on
    the autograd context and not by `_Step`, because one of Megatron's schedules interleaves the
    layers of a forward and a backward pass.
    """
    passed_on, gradient = call()
    return passed_on, gradient * 0 if hasattr(call.arguments["ctx"], _MARK) else gradient


def skip_padding(step: _Step, call: Call) -> Any:
    return None if step.is_padding else call()


def log_router_loss(step: _Step, call: Call) -> Any:
    weight = 0 if step.is_padding else step.logged_ratio
    name = "value" if "value" in call.arguments else "loss"
    call.arguments[name] = call.arguments[name].detach().float() * weight
    return call()


def log_mtp_loss(step: _Step, call: Call) -> Any:
    # With the number of tokens, the logged loss is a quotient of sums and needs no correction.
    if call.arguments.get("num_tokens") is None:
        for name in "loss", "ce_loss":
            if (value := call.arguments.get(name)) is not None:
                call.arguments[name] = value.detach().float() * step.logged_ratio
    return skip_padding(step, call)


def average_losses(step: _Step, call: Call) -> Any:
    """Weight the losses that scripts such as BERT's average over the replicas for each microbatch.

    Megatron logs the mean of those averages, which would include each replica's dummy microbatches.
    """
    weight = 0 if step.is_padding else step.padded_ratio
    call.arguments["losses"] = [loss.detach().float() * weight for loss in call.arguments["losses"]]
    return step.recording.average(call) if step.recording else call()
