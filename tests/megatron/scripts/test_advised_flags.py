"""The flags that `everstep config` recommends in place of settings exist in Megatron."""

import re
from argparse import ArgumentParser

from everstep.trainer.config.schema import all_settings


def test_megatron_has_every_advised_flag():
    from megatron.training.arguments import add_megatron_arguments

    known = add_megatron_arguments(ArgumentParser())._option_string_actions.keys()
    advice = " ".join(setting.scope.advice for setting in all_settings())
    of_torchrun = {"--nproc-per-node", "--nnodes"}
    assert set(re.findall(r"--[\w-]+", advice)) - known == of_torchrun
