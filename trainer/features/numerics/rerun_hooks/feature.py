"""What everstep uses of Megatron's rerun state machine."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.numerics.rerun_hooks.local_results import LocalResults
from everstep.trainer.features.numerics.rerun_hooks.machine import RerunMachine
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import in_module

_MODULE = "megatron.core.rerun_state_machine"

RERUNS: Final = Feature(
    "reruns on other GPUs",
    without="If Megatron's rerun state machine exits, that counts as an error of the script.",
    hooks={
        RerunMachine: {
            "train_step": RerunMachine.train_step,
            "check_param_hashes_across_dp_replicas": RerunMachine.check_weights,
            f"{_MODULE}:RerunStateMachine.should_run_forward_backward": RerunMachine.count_run,
            f"{_MODULE}:RerunStateMachine.should_checkpoint_and_exit": RerunMachine.decide_exit,
            f"{_MODULE}:RerunErrorInjector.maybe_inject": RerunMachine.inject,
        },
        LocalResults: {"train_step(forward_backward_func?)": LocalResults.train_step},
    },
    uses=in_module(
        _MODULE,
        "EXIT_CODE_RESUME_TO_DISAMBIGUATE",
        "RerunDiagnostic.CORRECT_RESULT",
        "RerunErrorInjector.error_injection_type",
        "RerunErrorInjector.injected_error_type",
        "RerunMode.DISABLED",
        "RerunMode.VALIDATE_RESULTS",
        "RerunStateMachine.checkpoint_requested",
        "RerunStateMachine.failed_validation_call",
        "RerunStateMachine.first_iteration_complete from 0.14",
        "RerunStateMachine.initial_result",
        "RerunStateMachine.rerun_requested",
        "RerunStateMachine.validate_result",
        "get_rerun_state_machine",
    ),
)
