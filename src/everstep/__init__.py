"""A fault-tolerant, elastic runtime for large-model pretraining on Megatron-core.

The public interface is the command `everstep` (also ``python -m everstep``), the functions `train`
and `register_state`, and the module `everstep.ntp.layout.compat`. Everything else may change
between versions.
"""

from everstep.trainer.script.recipe import train
from everstep.trainer.script.registered_state import register_state

__all__ = ["register_state", "train"]
__version__ = "0.9.0"
