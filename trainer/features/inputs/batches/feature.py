"""What everstep uses of Megatron to record which samples each step reads."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.inputs.batches.recorder import BatchRecorder
from everstep.trainer.hooks.hooks import Feature

BATCHES: Final = Feature(
    "recording the batches",
    without="`everstep data batch` cannot show their documents.",
    hooks={
        BatchRecorder: {
            "build_train_valid_test_data_iterators": BatchRecorder.build_iterators,
            "build_pretraining_data_loader(dataset, consumed_samples) from 0.13": (
                BatchRecorder.build_loader
            ),
            "train_step": BatchRecorder.train_step,
            "dummy_train_step from 0.13": BatchRecorder.next_step,
        }
    },
    uses=("megatron.core.num_microbatches_calculator:get_current_running_global_batch_size",),
)
