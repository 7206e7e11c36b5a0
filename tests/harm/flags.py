"""What a command line says about checkpoints, as Megatron's flags or as Bridge's overrides."""

import re


class Flags:
    """Each of `parts` may have several words, and the last value of a flag holds."""

    def __init__(self, parts):
        self._line = " ".join(map(str, parts))

    def text(self, name):
        names = rf"--{name}(?:=|\s+)|checkpoint\.{name.replace('-', '_')}="
        values = re.findall(rf"(?<!\S)(?:{names})([^\s-]\S*)", self._line)
        value = values[-1].strip("'\"") if values else ""
        return "" if value in ("None", "null") else value

    def number(self, name):
        text = self.text(name)
        return int(text) if text.isdecimal() else 0

    @property
    def may_start_over(self):
        """Whether torchrun would begin with the first iteration, whatever --save has."""
        fine_tunes = re.search(
            r"(?<!\S)(--finetune|checkpoint\.finetune=[Tt]rue)(?!\S)", self._line
        )
        return bool(fine_tunes) or self.text("load") != self.text("save")

    @property
    def upcycles(self):
        """Whether Megatron saves an iteration 1 without an optimizer, and then trains from 0."""
        return "--moe-use-upcycling" in self._line.split()

    def let_go(self, iteration, saved):
        """Whether retention may delete a checkpoint. `saved` is as from `Journal.checkpoints`."""
        replaced = saved.get(iteration, [])
        if retained := self.number("save-retain-interval"):
            return all(each % retained for each in (iteration, *replaced))
        if count := self.number("most-recent-k"):
            is_extra = not replaced and iteration % (self.number("save-interval") or 1)
            return bool(is_extra) or sum(each > iteration for each in saved) >= count
        return False
