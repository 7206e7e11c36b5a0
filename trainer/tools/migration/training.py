"""The state of a run besides its tensors, as Megatron stores it, and the flags that go with it.

Megatron refuses a checkpoint whose learning rates or schedule differ from its flags, so both are
derived here, side by side.
"""

from __future__ import annotations

from ast import literal_eval
from collections.abc import Iterator
from copy import deepcopy
from math import ceil
from typing import Any, Final

import torch

from everstep.trainer.tools.migration.manifest import Manifest
from everstep.trainer.tools.migration.schedule import stages_of

DISTRIBUTED: Final = "--use-distributed-optimizer"
"""The flag that Transformer Engine's Adam needs, and that torch's must not have. Without it
Megatron hands Adam a step count for each parameter, which only torch's takes. With it Megatron
cannot load any checkpoint into torch's."""
_DECOUPLED: Final = ["*word_embeddings*", "output_layer*"]
"""The parameters of the group that Megatron's --decoupled-lr became."""
_PRECISIONS: Final = {"bfloat16": ["--bf16"], "float16": ["--fp16"]}
_FLAGS: Final = {
    "lr_decay_style": "--lr-decay-style",
    "weight_decay": "--weight-decay",
    "adam_beta1": "--adam-beta1",
    "adam_beta2": "--adam-beta2",
    "adam_epsilon": "--adam-eps",
    "clip_grad": "--clip-grad",
    "seq_length": "--seq-length",
}
_FLOAT16_FLAGS: Final = {
    "initial_loss_scale": "--initial-loss-scale",
    "min_loss_scale": "--min-loss-scale",
    "loss_scale_window": "--loss-scale-window",
    "hysteresis": "--hysteresis",
}


class Training:
    """A run's progress and its optimizer's settings, at the iteration after a checkpoint."""

    def __init__(self, manifest: Manifest) -> None:
        self.iteration = manifest.step + 1
        self._stages = stages_of(manifest.settings)
        self._stage = [stage for stage in self._stages if stage.first_step <= self.iteration][-1]
        self.train = self._stage.train
        self.samples = manifest.next_sample or self._stage.samples_until(self.iteration)
        self.counts_samples = bool(self.train.get("schedule_by_samples"))
        """Whether the schedule is Megatron's, because the job was a Megatron command."""
        self._loss_scale = manifest.loss_scale
        # A step that overflowed advanced neither Adam nor the schedule.
        overflows, self._overflown_samples = (manifest.loss_scale or ())[3:] or (0, 0)
        self._updates = self.iteration - int(overflows)
        self._groups = literal_eval(self.train.get("parameter_groups") or "[]")

    def flags(self) -> list[str]:
        """Return the flags with which Megatron trains as the run did, except for its length."""
        train = self.train
        names = _FLAGS | (_FLOAT16_FLAGS if self._loss_scale else {})
        lines = [f"{flag} {train[name]}" for name, flag in names.items()]
        lines += _PRECISIONS.get(train["dtype"], [])
        for prefix, (peak, least) in zip(("", "decoupled-"), self._rates(), strict=False):
            lines += [f"--{prefix}lr {peak}", f"--{prefix}min-lr {least}"]
        lines.append(DISTRIBUTED)
        if self.counts_samples:
            # The command may give lengths in samples, which Megatron refuses next to iterations.
            return [*lines, "--use-checkpoint-opt-param-scheduler"]
        warmup, total, last = self._iterations()
        lines += [f"--lr-warmup-iters {warmup}", f"--lr-decay-iters {total}"]
        if train["lr_decay_style"] == "WSD":
            lines.append(f"--lr-wsd-decay-iters {last}")
            lines.append(f"--lr-wsd-decay-style {train['lr_wsd_decay_style']}")
        return [*lines, f"--global-batch-size {train['global_batch_size']}"]

    def scheduler(self) -> dict[str, Any]:
        """Return the state of Megatron's OptimizerParamScheduler."""
        stage = self._stage
        batch = self.train["global_batch_size"]
        if self.counts_samples:
            warmup, total, _ = map(stage.samples_in, stage.lengths)
            position = self.samples - self._overflown_samples
        else:
            warmup, total, _ = (length * batch for length in self._iterations())
            lag = stage.samples_until(self.iteration) - self.samples + self._overflown_samples
            behind = stage.origin or lag / self._stages[0].train["global_batch_size"]
            # The frozen loop counted a step before it took its rate, and Megatron does afterwards.
            position = round((self.iteration + 1 - behind) * batch)
        return {
            "max_lr": self.train["learning_rate"],
            "min_lr": stage.min_rate,
            "lr_decay_style": self.train["lr_decay_style"],
            "lr_warmup_steps": warmup,
            "lr_decay_steps": total,
            "num_steps": int(position),
        }

    def optimizer(self) -> dict[str, Any]:
        """Return the state of Megatron's optimizer, if it has no separate one for experts."""
        decayed = [self._group(1.0, rates, is_expert=False) for rates in self._rates()]
        return self._optimizer([*decayed, self._group(0.0, self._rates()[0], is_expert=False)])

    def optimizer_of_experts(self, has_biases: bool) -> dict[str, Any]:
        """Return the state of the second optimizer, which experts get under expert parallelism."""
        decays = (1.0, 0.0) if has_biases else (1.0,)
        return self._optimizer([self._group(d, self._rates()[0], is_expert=True) for d in decays])

    def not_kept(self) -> Iterator[str]:
        """Yield the settings of the run that neither the checkpoint nor the flags express."""
        train = self.train
        if self._stage is not self._stages[-1]:
            yield "the rest of train.stages"
        ramp = sum(part["steps"] for part in train["batch_ramp"])
        if ramp > self.iteration and not self.counts_samples:
            yield "the rest of train.batch_ramp"
        if self._groups and len(self._rates()) == 1:
            yield "train.parameter_groups"
        has_own_decay = train["weight_decay"] and train["no_weight_decay"] != "*bias, *norm*"
        if has_own_decay and not self.counts_samples:
            yield "train.no_weight_decay"
        yield from (f"train.{name}" for name in ("freeze", "document_masking") if train.get(name))

    def _iterations(self) -> tuple[int, int, int]:
        """Return `Stage.lengths` as Megatron accepts them, which gives the same learning rates."""
        warmup, total, last = map(ceil, self._stage.lengths)
        if self.train["lr_decay_style"] == "inverse-square-root":
            # Without a warm-up, Megatron's rate would fall from the first sample on.
            warmup = max(warmup, 1)
        return warmup, max(total, warmup + 1), last

    def _rates(self) -> list[tuple[float, float]]:
        """Return the peak and the final learning rate, and then those of --decoupled-lr, if any."""
        peak = self.train["learning_rate"]
        rates = [(peak, self._stage.min_rate)]
        if [group["parameters"] for group in self._groups] == [_DECOUPLED]:
            factor = peak / self._stages[0].train["learning_rate"]
            (own,) = self._groups
            rates.append((own["learning_rate"] * factor, own["min_learning_rate"] * factor))
        return rates

    def _group(self, decay: float, rates: tuple[float, float], is_expert: bool) -> dict[str, Any]:
        """Return a group of Adam's parameters. The scheduler sets its rate and weight decay."""
        return {
            "wd_mult": decay,
            "lr_mult": 1.0,
            "max_lr": rates[0],
            "min_lr": rates[1],
            "is_expert_parallel": is_expert,
            "is_decoupled_lr": False,
            "default_config": rates == self._rates()[0],
            "lr": 0.0,
            "weight_decay": 0.0,
            "betas": (self.train["adam_beta1"], self.train["adam_beta2"]),
            "eps": self.train["adam_epsilon"],
            "bias_correction": True,
            "step": self._updates,
        }

    def _optimizer(self, groups: list[dict[str, Any]]) -> dict[str, Any]:
        adam = {
            "param_groups": groups,
            "state": {"common_step": torch.tensor(self._updates).float()},
        }
        # Megatron's float32 optimizer has Adam's state at the top, and the others one level down.
        state: dict[str, Any] = {**adam, "optimizer": deepcopy(adam)}
        state["param_state_sharding_type"] = "fully_reshardable"
        if self._loss_scale:
            scale, growth, hysteresis, *_ = self._loss_scale
            state["grad_scaler"] = {
                "scale": torch.tensor([scale], dtype=torch.float32),
                "growth_tracker": growth,
                "hysteresis_tracker": hysteresis,
            }
        return state
