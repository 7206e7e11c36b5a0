"""A fault-tolerant, elastic runtime for large-model pretraining on Megatron-core.

Public are the command `everstep`, which ``python -m everstep`` runs too, `train`, and the module
`everstep.ntp.layout.compat`. Everything else may change from one version to the next.
"""

from everstep.trainer.script.recipe import train

__all__ = ["train"]
__version__ = "0.4.0"
