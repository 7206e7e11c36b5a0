"""NCCL's errors, as torch words them. tests/gpu/real_nccl compares them with the real libraries."""

_ERROR = "NCCL error in: NCCLUtils.cpp:1, {}, NCCL version 2.30.7\n{}\nLast error:\n{}"
OUT_OF_MEMORY = _ERROR.format(
    "unhandled cuda error (run with NCCL_DEBUG=INFO for details)",
    "ncclUnhandledCudaError: Call to CUDA function failed.",
    "Failed to CUDA calloc 4194304 bytes",
)
UNREACHABLE = _ERROR.format(
    "unhandled system error (run with NCCL_DEBUG=INFO for details)",
    "ncclSystemError: System call (e.g. socket, malloc) or external library call failed or "
    "device error. ",
    "Call to ibv_modify_qp failed with 110 Connection timed out, on dev mlx5_0:1",
)
REFUSED = _ERROR.format(
    "remote process exited or there was a network error",
    "ncclRemoteError: A call failed possibly due to a network error or a remote process exiting "
    "prematurely.",
    "ncclOsSocketPollConnect: connect returned Connection refused, exceeded error retry count",
)
TIMED_OUT = "NCCL timeout in: NCCLUtils.cpp:1"
ABORTED = "NCCL communicator was aborted"
