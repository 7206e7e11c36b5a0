"""Pretraining through Megatron's Python entry point, with a config and without flags."""

from megatron.core.datasets.gpt_dataset import GPTDatasetConfig, MockGPTDataset
from megatron.core.distributed import DistributedDataParallelConfig
from megatron.core.optimizer import OptimizerConfig
from megatron.core.transformer import TransformerConfig
from megatron.training import config as sections
from megatron.training.api import pretrain
from megatron.training.forward_steps.llm_step import forward_step
from megatron.training.models import GPTModelConfig

layers = TransformerConfig(
    num_layers=2,
    hidden_size=32,
    num_attention_heads=4,
    tensor_model_parallel_size=2,
    hidden_dropout=0.0,
    attention_dropout=0.0,
    max_seq_length_per_sample=16,
)
dataset = GPTDatasetConfig(
    random_seed=1234,
    sequence_length=16,
    split="80,10,10",
    reset_position_ids=False,
    reset_attention_mask=False,
    eod_mask_loss=False,
)
config = sections.PretrainConfigContainer(
    train=sections.TrainingConfig(train_iters=100, micro_batch_size=1, global_batch_size=4),
    validation=sections.ValidationConfig(eval_iters=0, eval_interval=100),
    model=GPTModelConfig(transformer=layers, seq_length=16, vocab_size=256),
    optimizer=OptimizerConfig(lr=1e-3, min_lr=0.0, use_distributed_optimizer=True),
    ddp=DistributedDataParallelConfig(use_distributed_optimizer=True),
    scheduler=sections.SchedulerConfig(),
    logger=sections.LoggerConfig(log_interval=1),
    checkpoint=sections.CheckpointConfig(save="saved", load="saved", save_interval=50),
    tokenizer=sections.TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=255),
    data=sections.DataConfig(
        dataset=dataset,
        dataset_type=MockGPTDataset,
        dataloader=sections.DataloaderConfig(num_workers=0),
    ),
)
if __name__ == "__main__":
    pretrain(config, forward_step)
