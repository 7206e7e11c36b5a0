"""Other programs of the user's, which run beside the job and outside its processes."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def watcher(job):
    """It queues a task under --save as soon as a save begins, and collects them all at the end."""
    queue = job / "saved/queue"
    tasks = set()
    is_over = threading.Event()

    def watch():
        while not is_over.wait(0.02):
            for name in {each.name for each in job.glob("saved/iter_*")} - tasks:
                queue.mkdir(exist_ok=True)
                (queue / f"{name}.json").write_text(name)
                tasks.add(name)

    with ThreadPoolExecutor(1) as thread:
        watching = thread.submit(watch)
        try:
            yield
        finally:
            is_over.set()
        watching.result()
    assert {each.read_text() for each in queue.glob("*")} == tasks
    shutil.rmtree(queue, ignore_errors=True)
