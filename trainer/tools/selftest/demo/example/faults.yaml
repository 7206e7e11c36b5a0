# Steps count from 0, so step 5 is Megatron's iteration 6. A slot is a tensor-parallel rank.

# A rank is killed. Its GPU is healthy, so a new process can use it at once.
- {at_step: 5, phase: backward, target: {replica: 0, slot: 1}, kind: sigkill, heal_at_step: 0}

# A GPU is lost, until `everstep inject RUN heal` returns it.
- {at_step: 12, phase: backward, target: {replica: 1, slot: 1}, kind: sigkill}
