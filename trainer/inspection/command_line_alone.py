"""The script that is read in place of one whose read has failed: it only parses Megatron's flags.

Its arguments are the other script's directory, which may hold a Megatron, and that script's own.
"""

import inspect
import sys


def main() -> None:
    """Have Megatron validate the flags that it knows. The read ends at the call of `pretrain`."""
    sys.path[0] = sys.argv.pop(1)
    from megatron import training
    from megatron.training import arguments, global_vars

    if hasattr(arguments, "parse_and_validate_args"):
        arguments.parse_and_validate_args(ignore_unknown_args=True)
    else:  # Up to 0.17.
        args = arguments.parse_args(ignore_unknown_args=True)
        arguments.validate_args(args)
        global_vars.set_global_variables(args)
    training.pretrain(**dict.fromkeys(inspect.signature(training.pretrain).parameters))


if __name__ == "__main__":
    main()
