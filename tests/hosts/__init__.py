"""Real hosts for multi-node tests, made of Linux namespaces. They need root.

Each host has its own networks, name, /etc/hosts, process IDs, /tmp, /dev/shm, boot ID and monotonic
clock. The site is awkward on purpose: jobs run as an ordinary user, the proxy is dead, there are
two networks and Docker's bridge, and nothing names an interface for gloo or NCCL. The networks have
no route out, and nothing outlives its test.

`hosts` has the machines, and knows nothing about everstep. `jobs` runs the manual's command there:

    with HostedJob(tmp_path, 3, "cluster.spare_devices=1") as job:
        job.use_megatron()
        job.start()
        job.trains(0, 1)
        job.power_off(0)
        job.trains(1, 2)

`forked` starts nodes there more cheaply, and on loopback for a developer without root. The emulated
NCCL crosses the hosts over TCP, through `tests.emulator.tcp_nccl`.
"""
