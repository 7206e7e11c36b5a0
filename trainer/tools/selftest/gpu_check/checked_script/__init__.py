"""The Megatron script that the GPU check runs."""
