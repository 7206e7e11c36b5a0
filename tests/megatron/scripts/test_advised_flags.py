"""The flags that everstep's messages recommend in place of settings exist in Megatron."""

import re
from argparse import ArgumentParser

from everstep.trainer.config.from_flags import FROM_FLAGS


def test_megatron_has_every_advised_flag():
    from megatron.training.arguments import add_megatron_arguments

    known = add_megatron_arguments(ArgumentParser())._option_string_actions.keys()
    advice = " ".join(FROM_FLAGS.values())
    of_torchrun = {"--nproc-per-node", "--nnodes"}
    assert set(re.findall(r"--[\w-]+", advice)) - known == of_torchrun
