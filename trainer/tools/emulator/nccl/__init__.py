"""NCCL for emulated GPUs. `backend` lists the rules that it keeps."""
