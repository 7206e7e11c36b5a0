# The second replica loses a GPU for good. Steps count from 0, so this is Megatron's iteration 5.
- {at_step: 4, phase: backward, target: {replica: 1, slot: 1}, kind: sigkill}
