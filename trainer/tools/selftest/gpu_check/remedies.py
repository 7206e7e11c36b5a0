"""What a user can do to run a check that was skipped."""

MEGATRON = "Install everstep and triton into a new environment with Python 3.12 or later."
MORE_GPUS = "Use a machine with more GPUs, or list more in CUDA_VISIBLE_DEVICES."
REAL_GPUS = "Run `everstep gpu-check` on real GPUs."
ENGINE = "Use real GPUs, and install Transformer Engine."
FP4 = "Use Blackwell or newer GPUs, and install Transformer Engine."
FP8 = "Use Ada, Hopper or newer GPUs, and install Transformer Engine."
MUON = (
    "Run `everstep gpu-check --only Muon` with Transformer Engine, "
    "megatron-core 0.20 and emerging-optimizers 0.3."
)
NVRX = "Install nvidia-resiliency-ext, which is everstep's extra nvrx."
PROFILER = "Use real GPUs, on which CUPTI is available and no other profiler runs."
IN_PLACE = "Run `everstep verify` on your own script, with at least two GPUs."
REVOKE = "Use real GPUs, and a torch with NCCL 2.28 or newer."
MORE_TIME = "Increase --seconds, or select the check with --only."
