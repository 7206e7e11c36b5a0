"""pretrain_numbered.py in the loop of --perform-rl-step, which loads a reference model.

Megatron's rollouts need its inference engine, which does not run here. In their place a step takes
the script's samples, and moves the weights towards the reference, so a wrong one shows.
"""

import runpy
from pathlib import Path
from types import SimpleNamespace

from megatron.core.rerun_state_machine import RerunDataIterator
from megatron.training import get_args, training
from torch.utils.data import DataLoader, Subset


def rollouts(model, _inference_model, optimizer, iteration, reference, **_):
    for name, weight in model[0].module.named_parameters():
        weight.lerp_(reference[name].cuda(), 0.1)
    size = get_args().global_batch_size
    samples = Subset(datasets([1000, 1, 1])[0], range(iteration * size, (iteration + 1) * size))
    return RerunDataIterator(iter(DataLoader(samples, get_args().micro_batch_size)))


def build_iterators(provider, *args, **kwargs):
    global datasets
    datasets = provider
    return plain_build(provider, *args, **kwargs)


plain_build = training.build_train_valid_test_data_iterators
training.build_train_valid_test_data_iterators = build_iterators
training.has_rl_utils, training.RL_LOGGABLE_TIMER_NAMES = True, []
training.rl_utils = SimpleNamespace(
    get_grpo_data_iterator=rollouts,
    log_rl_throughput_metrics=lambda *_: "",
    rl_inference_interface_shutdown=lambda: None,
)
runpy.run_path(str(Path(__file__).with_name("pretrain_numbered.py")), run_name="__main__")
