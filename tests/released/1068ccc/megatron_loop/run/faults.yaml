- at_step: 7
  phase: backward
  target:
    replica: 1
    slot: 0
    stage: 0
  kind: sigkill
# everstep replaces this file at each start. Checksum: c6edabe1f542e103
