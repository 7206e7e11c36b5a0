"""What a job of the sweep consists of."""

from dataclasses import dataclass, field
from pathlib import Path

USER = Path(__file__).with_name("user")
ITERATIONS = 8
TINY = f"""--num-layers 2 --hidden-size 32 --num-attention-heads 4 --seq-length 16
--max-position-embeddings 16 --tokenizer-type NullTokenizer --vocab-size 62
--make-vocab-size-divisible-by 16 --data-path web --data-cache-path cache --split 6,2,2
--micro-batch-size 1 --global-batch-size 4 --train-iters {ITERATIONS} --lr 0.01 --eval-interval 3
--eval-iters 1 --log-interval 1 --num-workers 0 --no-one-logger --save saved --load saved
--save-interval 4 --no-gradient-accumulation-fusion"""
"""The last flag is needed wherever Apex is not installed."""
OFF = "OFF"
"""As its value, this takes back a flag that an earlier line has given."""


@dataclass(frozen=True)
class Job:
    tries: str
    """Flags that belong together share a line, and any line can be left out. An indented line
    continues the one before."""
    needs: str = ""
    """The flags that all of those lines rely on."""
    story: str = "kill"
    ranks: int = 1
    earlier: str | None = None
    """If given, torchrun first trains in the same folder, with these flags after `needs`."""
    never: str = ""
    """The stories that make no sense for this job."""
    variables: dict = field(default_factory=dict)
    script: Path = USER / "pretrain.py"
    """It must define `forward_step` before its main block."""
    base: str = TINY

    @property
    def lines(self):
        return self.tries.replace("\n ", " ").strip().splitlines()

    @property
    def intended(self):
        """The function of the conformance suite's `intended` that a recovery may show, if any."""
        return "other_draws" if "--fim-data" in self.flags else ""

    @property
    def flags(self):
        return flags_of(self.base, self.needs, self.tries)


def flags_of(*texts):
    return {name: values for name, values in parsed(*texts).items() if values != [OFF]}


def parsed(*texts):
    """Return the values of each flag. The last ones hold."""
    flags = {}
    for word in " ".join(texts).split():
        if word.startswith("--"):
            values = flags[word] = []
        else:
            values.append(word)
    return flags


def as_text(flags):
    return " ".join(word for name, values in flags.items() for word in (name, *values))
