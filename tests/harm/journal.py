"""What a run's journal says about its checkpoints. A position in it is a number of bytes."""

import json
from contextlib import suppress


class Journal:
    def __init__(self, run_dir):
        self._path = run_dir / "journal.jsonl"

    def position(self):
        with suppress(OSError):
            return self._path.stat().st_size
        return 0

    def checkpoints(self, since=0):
        """For each iteration that was saved, those whose lost saves it replaces."""
        return {
            entry["step"] + 1: [step + 1 for step in entry.get("replaces", ())]
            for entry in self._entries(since)
            if entry["event"] == "checkpoint"
        }

    def goes_back(self, before, since, *, may_start_over, upcycles=False):
        """Whether an entry after the position `since` returns to an iteration below `before`.

        A command that `may_start_over` does so rightly only in its first plan after a change.
        One that `upcycles` cannot resume from its iteration 1.
        """
        returns = []
        is_changed = False
        for entry in self._entries(since):
            match entry:
                case {"event": "restart"}:
                    has_other_flags = "script.arguments" in entry.get("changed", ())
                    is_changed = may_start_over and bool(
                        has_other_flags or entry.get("changed_code")
                    )
                case {"event": "rollback", "resume_step": iteration}:
                    returns.append(iteration)
                case {"event": "steps_corrupt", "step": iteration}:
                    returns.append(iteration)
                case {"event": "checkpoint_given_up", "step": int(step)} if step + 1 == before:
                    returns.append(step)
                case {"event": "plan", "resume_step": iteration}:
                    # Starting over is no reason, and without hooks every plan names iteration 0.
                    if iteration or is_changed or (upcycles and before == 1):
                        returns.append(iteration)
                    is_changed = False
        return any(iteration < before for iteration in returns)

    def _entries(self, since):
        content = self._path.read_bytes() if self._path.is_file() else b""
        start = content.rfind(b"\n", 0, since) + 1
        for line in content[start:].splitlines():
            with suppress(ValueError):
                entry = json.loads(line)
                if "event" in entry:
                    yield entry
