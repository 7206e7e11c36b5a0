# Kills the second rank in the backward pass of step 5, which is Megatron's iteration 6.
- at_step: 5
  phase: backward
  target: {replica: 1, slot: 0}   # the slot is the tensor-parallel rank
  kind: sigkill
  heal_at_step: 0                 # the GPU is healthy, so a new process can use it at once
