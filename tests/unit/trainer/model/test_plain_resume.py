"""Which commands would resume from their own checkpoints without everstep's hooks."""

import pytest

from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.flags import Flags, job_settings
from everstep.trainer.model.job_shape import job_shape


@pytest.mark.parametrize(
    ("load", "why"),
    [
        ({}, ""),
        ({"pretrained": "/base"}, ""),
        ({"folder": None}, "the command's --load is not its --save"),
        ({"folder": "/base"}, "the command's --load is not its --save"),
        ({"step": 3}, "the command would apply --ckpt-step again"),
        ({"finetune": True}, "the command would apply --finetune again"),
        ({"resets": ["--no-load-optim"]}, "the command would apply --no-load-optim again"),
    ],
)
def test_only_a_plain_load_of_the_save_folder_resumes(load, why):
    settings = {
        "script": {"world_size": 2},
        "parallel": {"tensor": 1, "pipeline": 1, "replicas": 2},
        "megatron": {"load": {"folder": "/save"} | load},
        "train": {"steps": 9, "global_batch_size": 2, "micro_batch_size": 1, "seq_length": 8},
        "checkpoint": {"location": "/save", "every_steps": 3},
    }
    tree = job_settings(Script(__file__, (), 2), Flags(settings, [], (), ()))
    assert job_shape(RunConfig.model_validate(tree)).megatron.why_no_plain_resume == why
