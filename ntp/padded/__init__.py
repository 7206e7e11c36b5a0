"""Nonuniform tensor parallelism by padding.

A replica that has lost GPUs pads its model until Megatron can split it evenly (`padding`), or
divides its layers among fewer stages (`pipelines`). Its shards then overlap several of a full
replica's (`guest_routes`), so weights and gradients are resharded with send/recv splits
(`guest_link`).
"""
