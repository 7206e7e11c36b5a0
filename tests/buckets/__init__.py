"""Checkpoints in object storage, with NVIDIA's Multi-Storage Client and a real S3 server."""
