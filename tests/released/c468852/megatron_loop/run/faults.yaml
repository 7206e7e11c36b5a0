- at_step: 7
  phase: backward
  target:
    replica: 1
    slot: 0
    stage: 0
  kind: sigkill
