"""The goodput simulator of `everstep simulate`.

The simulator follows the job's settings for snapshots, warm-ups, new processes, hang deadlines,
damaged replicas, Slurm's single nodes and the batch tolerance, and knows which layouts lose their
CUDA graphs. It saves at the shorter of `--save-interval` and `checkpoint.every_seconds`, whose
`auto` means 30 minutes.

The estimated state and activations must fit into `--gpu-memory`, which is 80 GiB by default. That
can rule out guests, or slow a shrunken job, which must then recompute activations or run dummy
microbatches. Activations are ignored if you set `cluster.device_memory_bytes`, or if even the
healthy job would not fit. Without that setting, the state may take 60 GB of 80 GiB.

A repair takes the whole node offline. If only one GPU has failed, the peers leave its node at once.
everstep does so if that costs no throughput, and otherwise pauses a second time for the drain,
which is assumed to follow the recovery immediately.

After a failure of the whole job, everstep recovers from its snapshots, and the others load a
checkpoint. All saves are asynchronous, and count once they are written. everstep saves at the job's
interval, and the others at Daly's optimum, except that torchrun keeps a script's `--save-interval`.
Those with node-local checkpoints also save to shared storage, at the script's interval or else at
everstep's.

The model has these limits:

- The peers are models, not the tools themselves. Dropping pays nothing for slower iterations, for
  regrouping healthy nodes, or for a full optimizer state in every replica. On the other hand, its
  published rejoin is from 98K GPUs and applies at every size. Its ideal stalls are not those of a
  published system.
- The ranks are assumed to measure what a snapshot costs. If most of that is contention that they
  cannot see, they take too many, and the results approach those for
  `megatron.max_snapshot_overhead=null`.
- A local copy is charged its measured time on the host and its whole transfer, and the rest of a
  snapshot's cost counts as the backup's. Where the copy is cheap, the ranks measure only that, and
  pace the backups by it. Real ranks hide the transfer, so smaller jobs than here take local copies
  too. Host memory is assumed to suffice, and the agent to outlive a failed GPU.
- Every load from shared storage is cold. If a requeued job finds its files in its nodes' caches,
  every launcher starts sooner, and reading ahead gains less.
- TrainMover, whose patched NCCL reconnects only the new node, is not simulated.
- The best number of spares is chosen in hindsight, and spares do no other work. NVRx and torchrun
  need the most, so they do better if spares can wait unpaid in a shared queue. The Slurm cluster
  comes close to that.
- A requeue is always shortened and never loses its nodes to other jobs, and Slurm notices dead and
  idle nodes at once. That favors everstep and torchrun over a job array.
- A run's very first start is not counted, nor the pinning of snapshot memory in the background.
- Every warm-up succeeds, and a failure finds all idle GPUs warm, even just after their repair or a
  restart. No launcher gains from kernels that an earlier process has compiled.
- A standby has its CUDA context at every failure if the healthy job's estimated memory allows one,
  although a real one gives way to guests and to a rank that needs more.
- When the job shrinks, its other replicas are assumed to keep their own communicators, which only
  real GPUs can confirm. The iterations that check the first recovery of each kind are not counted.
- Once a job has shrunk, its largest communicator is taken to be the data-parallel one, although FP8
  and experts have one over all ranks of a stage. No launcher is charged for the two of Userbuffers,
  or for the broadcast along an interleaved pipeline that megatron-core 0.21 adds.
- The simulator ignores the order in which GPUs failed, and counts idle GPUs without tracking where
  they are.
- Planned maintenance, stragglers, network contention and waits for other jobs are not simulated,
  and MIMO jobs whose modules have their own GPUs are rejected.
- The presets assume 8 GPUs per node, and their division into GPU, node and job failures is ours.
- Costs above 16K GPUs rest on a summary of FT-HSDP alone, and are the least certain.
"""
