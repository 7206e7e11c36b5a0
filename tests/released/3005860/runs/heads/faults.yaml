- at_step: 2
  phase: backward
  target:
    replica: 1
    slot: 0
    stage: 0
  kind: sigkill
  heal_at_step: 5
