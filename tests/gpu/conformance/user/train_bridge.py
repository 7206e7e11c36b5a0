"""A Megatron Bridge recipe with the scenario's habits, which takes flags as Megatron-LM does."""

import sys

from megatron.bridge.training import gpt_step
from megatron.bridge.training.pretrain import pretrain
from megatron.bridge.training.state import GlobalState

# isort: split
import habits
import probe
import recipe_of_bridge


def forward_step(state: GlobalState, iterator, model):
    batches = probe.watched(iterator, model, state.train_state.step)
    return gpt_step.forward_step(state, batches, model)


def set_flag(config, flag, text=None):
    name = flag.removeprefix("no-").replace("-", "_")
    value = int(text) if text and text.isdigit() else text or not flag.startswith("no-")
    sections = config.checkpoint, config.validation, config.train, config.scheduler, config.logger
    setattr(next(each for each in sections if hasattr(each, name)), name, value)


def main():
    config = recipe_of_bridge.pretraining()
    config.model.num_layers, config.model.gradient_accumulation_fusion = 1, False
    config.train.global_batch_size, config.scheduler.lr_decay_iters = 2, 20
    # The probe reads the weights before the forward pass would have gathered them.
    config.ddp.overlap_param_gather = False
    for given in " ".join(sys.argv).split(" --")[1:]:
        set_flag(config, *given.split())
    pretrain(config, forward_step, callbacks=habits.callbacks)


if __name__ == "__main__":
    habits.run(main)
