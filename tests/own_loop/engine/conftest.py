from tests.gpu.conftest import _gpus

__all__ = ["_gpus"]
