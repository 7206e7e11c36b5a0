"""Tests on torch's CUDA build and NVIDIA's NCCL, which `make test-real-nccl` runs on stub GPUs."""
