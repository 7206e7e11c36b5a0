"""Shared storage for tests: each node has its own mount of one folder, which can fail.

`storage` lists how a mount can behave. No mount or process of a node outlives its test. A job's
ranks are shell scripts, unless the test calls `job.use_megatron()`:

    with MountedJob(tmp_path, 3) as job:
        job.start()
        job.trains()
        job.storage.set("stall", 1)
        job.trains(ticks=40)
        print(describe(job.storage.waits()))
"""
