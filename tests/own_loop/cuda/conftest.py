from tests.gpu.conftest import _gpus
from tests.gpu.cuda.conftest import cluster

__all__ = ["_gpus", "cluster"]
