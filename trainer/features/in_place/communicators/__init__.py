"""Keeps a rank's intact NCCL communicators through a recovery, and aborts the damaged ones."""
