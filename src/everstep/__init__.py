"""A fault-tolerant, elastic runtime for large-model pretraining on Megatron-core.

The public interface is the command `everstep` (also ``python -m everstep``), the function
`register_state`, and the module `everstep.ntp.layout.compat`. Everything else may change between
versions.
"""

from everstep.trainer.script.registered_state import register_state

__all__ = ["register_state"]
__version__ = "0.11.0"
