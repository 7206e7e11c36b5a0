"""everstep's own training loop, which runs job files and `everstep.train`, also on CPUs.

`step.loop` shows a step from top to bottom. It ends with an all-reduce, the commit vote, whose
completion proves to a rank that all ranks have their reduced gradients.

After a failure, the surviving workers stop and abort the communicators that lost a member
(`trainer.own_loop.worker.machine`). The planner decides each replica's TP degree
(`trainer.own_loop.planning.planner`), and the workers rebuild their groups and fetch the missing
shards (`step.resharding`). They then apply the interrupted step if any rank completed its vote, and
otherwise repeat it. Recovery has these limits:

- If many GPU failures leave only a few replicas with identical sharding, all other replicas send
  their gradients to those few, which is slower than an all-reduce.
- A deadlock in the first step after a recovery is detected only after
  `health.progress_initial_seconds`, or with gloo shortly before
  `health.collective_timeout_seconds`.
- A second failure during a recovery, or a network that silently drops traffic, costs
  `health.rebuild_timeout_seconds` per recovery attempt.
- Reported detection and recovery times are off by the hosts' clock difference at the job's start,
  so run NTP.

On GPUs, there are more:

- With Transformer Engine or flash-attn, importing megatron-core initializes CUDA, so workers cannot
  be forked after that import. A replacement therefore takes seconds to join, while the others keep
  training.
- A worker that hangs within a step is detected only once its whole replica is waiting and the
  worker has not answered for `health.quiesce_timeout_seconds`.
- NCCL does not tell a rank that its peer has aborted their communicator. If a failure interrupts
  only some ranks of a healthy replica, the rest stay blocked for three seconds plus twice the
  duration of their last forward and backward pass, but at most two thirds of
  `health.quiesce_timeout_seconds`.
- If a worker dies while its peers connect to it, the peers wait for at least
  `health.rebuild_timeout_seconds`.
- Reusing gradients after a failure is rarer on GPUs than on CPUs, because the host launches
  all-reduces ahead of the GPU.
- The host synchronizes with the GPU twice per step, plus once per MoE layer and microbatch.
"""
