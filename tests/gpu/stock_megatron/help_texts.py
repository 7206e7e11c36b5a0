"""Importing this module has Megatron read the help texts of its flags once, and not in each rank.

Its parser finds them in the source of its config classes, which takes longer than a small job.
"""

from argparse import ArgumentParser
from functools import cache

from megatron.training.argument_utils import ArgumentGroupFactory
from megatron.training.arguments import add_megatron_arguments

_read = ArgumentGroupFactory._get_field_docstrings
_known = cache(lambda section: _read(object.__new__(ArgumentGroupFactory), section))
ArgumentGroupFactory._get_field_docstrings = lambda _, section: dict(_known(section))
add_megatron_arguments(ArgumentParser())
