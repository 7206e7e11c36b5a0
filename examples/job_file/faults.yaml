# Kills the worker of replica 1 in the backward pass of step 5. Its GPU does not return.
- at_step: 5
  phase: backward
  target: {replica: 1, slot: 0}   # the slot is the tensor-parallel rank
  kind: sigkill
