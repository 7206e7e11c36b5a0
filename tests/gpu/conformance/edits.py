"""What a user does to the job's folder between two starts."""

import shutil

TRACKER = "saved/latest_checkpointed_iteration.txt"


def write(name, text=""):
    return lambda job: (job / name).write_text(text)


def remove(name):
    return lambda job: shutil.rmtree(job / name) if (job / name).is_dir() else (job / name).unlink()


def go_back_to(iteration):
    def edit(job):
        (job / TRACKER).write_text(str(iteration))
        # This is Bridge's tracker.
        if (state := job / f"saved/iter_{iteration:07}/train_state.pt").exists():
            shutil.copy(state, job / "saved/latest_train_state.pt")

    return edit


def move(name, new_name):
    return lambda job: (job / name).rename(job / new_name)


def download(checkpoint, name):
    """All files get the same time, also the tokenizer that comes with them."""

    def edit(job):
        shutil.copytree(checkpoint, job / name, copy_function=shutil.copy)
        (job / name / "tokenizer.json").write_text('{"model": {"type": "BPE"}}')

    return edit


def all_of(*edits):
    return lambda job: [edit(job) for edit in edits]
