# TP rank 2 of replica 1 is killed in the backward pass of step 20, and returns at step 40.
- at_step: 20
  phase: backward
  target: {replica: 1, slot: 2}
  kind: sigkill
  heal_at_step: 40
