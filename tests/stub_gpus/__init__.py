"""Stub GPUs: the CUDA build of torch and NVIDIA's NCCL run without a GPU. See README.md."""
