"""What everstep uses of Megatron to recover in place. Resetting its globals needs no names."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.in_place.datasets import KeptData
from everstep.trainer.hooks.hooks import Feature

_FLAGS = "megatron.training.argument_utils:ArgumentGroupFactory"
_DATASETS = "megatron.core.datasets"

KEPT_DATA: Final = Feature(
    "keeping the data sets",
    without="A recovery in place opens them again.",
    inner_hooks={
        KeptData: {
            f"{_FLAGS}._get_field_docstrings(src_cfg_class) from 0.16": KeptData.read_help,
            f"{_DATASETS}.indexed_dataset:IndexedDataset.initialize(path_prefix, mmap)": (
                KeptData.open_files
            ),
            f"{_DATASETS}.blended_dataset:BlendedDataset._build_indices": KeptData.build_indexes,
            f"{_DATASETS}.gpt_dataset:GPTDataset._build_document_sample_shuffle_indices": (
                KeptData.build_indexes
            ),
        }
    },
)
