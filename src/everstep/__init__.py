"""A fault-tolerant, elastic runtime for large-model pretraining on Megatron-core.

The public interface is the command `everstep` (also ``python -m everstep``), the function `train`,
and the module `everstep.ntp.layout.compat`. Everything else may change between versions.
"""

from everstep.trainer.script.recipe import train

__all__ = ["train"]
__version__ = "0.4.0"
