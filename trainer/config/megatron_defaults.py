"""The defaults that `everstep megatron` writes into a job for Megatron's loop."""

from typing import Final

HEALTH: Final = {
    # Importing Megatron and Transformer Engine from a shared file system takes minutes.
    "spawn_timeout_seconds": 600.0,
    # Compiling kernels and building data indexes hold the GIL.
    "heartbeat_timeout_seconds": 120.0,
    # Only a steady step has so little time, and not a rank that reads, writes or compiles.
    "progress_floor_seconds": 30.0,
    # A large job starts slowly, as it builds data indexes, loads a checkpoint and compiles.
    "progress_initial_seconds": 3600.0,
    # A process that holds much GPU memory takes a while to end.
    "quiesce_timeout_seconds": 120.0,
    "collective_timeout_seconds": 600.0,
    # A node that leaves waits for a step and its snapshot, or else for a checkpoint.
    "drain_timeout_seconds": 600.0,
    # Renewals share the network with snapshots, and a node that is dropped restarts all ranks.
    "lease_seconds": 15.0,
    # Training needs no leader, and a new one must read the keys of every node.
    "leader_lease_seconds": 10.0,
    # When one rank dies, thousands report a lost connection, and its own report may come last.
    "corroboration_seconds": 3.0,
    # Debuggers and profilers such as py-spy stop a process for a moment.
    "stopped_timeout_seconds": 10.0,
}
"""The timeouts for Megatron's loop on GPUs. The settings' own defaults suit everstep's loop."""
CHECKPOINT: Final = {
    # The snapshots have the recent steps, so an interrupted save need not be repeated.
    "retry_after_failure": False,
    # The ranks agree on the step to save within two steps, and then Megatron saves.
    "grace_seconds": 600.0,
    "timeout_seconds": 1800.0,
}
