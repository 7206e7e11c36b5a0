"""Runs Megatron Bridge's `pretrain` in a reduced-TP guest replica.

This works like `loop`. Bridge first validates the job at its full size, so that batch sizes and the
padding of samples are those of the full replicas. The guest's settings are assigned then.
"""

from __future__ import annotations

from argparse import Namespace
from typing import NoReturn

from everstep.trainer.features.reduced_tp.guest_model.loop import GuestLoop, overrides
from everstep.trainer.features.reduced_tp.guest_model.metrics import Reports
from everstep.trainer.features.reduced_tp.guest_model.model import PaddedModel
from everstep.trainer.features.snapshots.training_state.state import Progress
from everstep.trainer.hooks.bridge.config import LOGGERS, flags_of, set_flags
from everstep.trainer.hooks.bridge.library import bridge
from everstep.trainer.hooks.wrapping import Call


def resize(model: PaddedModel, call: Call) -> None:
    """Switch to the padded model sizes, once Bridge has derived its defaults."""
    call()
    config = call.arguments["cfg"]
    full = vars(flags_of(config))
    model.resize_flags(own := Namespace(**full))
    set_flags(config, {name: it for name, it in vars(own).items() if it is not full.get(name)})


class BridgeGuestLoop(GuestLoop):
    """Patches Bridge's `pretrain` for a reduced-TP replica, which only computes gradients."""

    def change_arguments(self, call: Call) -> None:
        call()
        config = call.arguments["cfg"]
        outputs = dict.fromkeys((*LOGGERS, "save_config_filepath"))
        set_flags(config, overrides(vars(flags_of(config))) | outputs)

    def set_up(self, call: Call) -> tuple[None, None]:
        """Build neither an optimizer nor a scheduler, and learn where the data loaders start."""
        self._set_progress(self._listener.model_built(call.arguments["model"]))
        return None, None

    def should_load(self, _: Call) -> bool:
        """Load nothing, although `finetune` insists on a checkpoint."""
        return False

    def train(self, call: Call) -> NoReturn:
        from megatron.bridge.training import setup, train
        from megatron.core.utils import get_model_config

        given = call.arguments
        forward_step = given["forward_step_func"]
        derived = {
            "config": get_model_config(given["model"][0]),
            "finalize": setup.finalize_model_grads,
            "prepared_step": train.prepare_forward_step_func(forward_step, bridge().state),
            "reads_batch_on_skip": train._resolve_reads_batch_on_skip(forward_step),
        }
        self._train(given | derived)

    def _set_progress(self, progress: Progress) -> None:
        super()._set_progress(progress)
        bridge().counters().step = progress.step

    def _skip_step(self) -> None:
        from megatron.bridge.training import train

        names = "train_data_iterator", "pg_collection", "reads_batch_on_skip"
        train._dummy_train_step(bridge().state, **{name: self._given[name] for name in names})

    def _run_schedule(self, microbatches: int, added_tokens: int) -> Reports:
        from megatron.bridge.data.batch_utils import prepare_finetuning_batch
        from megatron.bridge.training import train

        args = bridge().arguments()
        given = self._given
        model = given["model"]
        groups = given["pg_collection"]
        batches = given["train_data_iterator"]
        length = args.seq_length
        if args.dataloader_type == "batch":
            batches, length = prepare_finetuning_batch(batches, microbatches, length)
        if len(model) > 1:
            batches = train.make_data_iterator_list(model, batches)
        reports: Reports = self._wrap(train.get_forward_backward_func())(
            forward_step_func=given["prepared_step"],
            data_iterator=batches,
            model=model,
            num_microbatches=microbatches,
            seq_length=length + added_tokens,
            micro_batch_size=args.micro_batch_size,
            forward_only=False,
            p2p_communicator=train.P2PCommunicator(groups.pp, given["config"]),
            pg_collection=groups,
        )
        return reports
