"""Importing this module does work once that would take each forked rank longer than a small job."""

from argparse import ArgumentParser
from functools import cache
from importlib import import_module
from importlib.util import find_spec

from megatron.training.argument_utils import ArgumentGroupFactory
from megatron.training.arguments import add_megatron_arguments

# Megatron's parser finds the help texts of its flags in the source of its config classes.
_read = ArgumentGroupFactory._get_field_docstrings
_known = cache(lambda section: _read(object.__new__(ArgumentGroupFactory), section))
ArgumentGroupFactory._get_field_docstrings = lambda _, src_cfg_class: dict(_known(src_cfg_class))
add_megatron_arguments(ArgumentParser())

# Every tokenizer imports transformers. Where that is missing, a test may still add it to the path.
if find_spec("transformers"):
    import_module("megatron.core.tokenizers.text")
