"""Compares the kernels that a job launches with stock Megatron's."""

NO_CHECKS = "rerun.enabled=false"
"""The setting without which the checks for wrong results launch kernels of their own."""


def launched(operators):
    """All but the copies to the host on other streams than the default one, which are counted.

    Streams are numbered as a trace first uses them, so only the default one has a fixed number.
    """
    kept = [each for each in operators if not (each.stream and is_copy_to_host(each))]
    unnumbered = [each._replace(stream=each.stream == 0) if each.stream else each for each in kept]
    return unnumbered, len(operators) - len(kept)


def is_copy_to_host(operator):
    return "copy" in operator.name and not operator.writes


def pin_before_first_copy():
    """A patch: a short job has pinned buffers, as a long one has after its first snapshots.

    Until then, the copy thread waits for its pageable copies, and a trace covers all threads.
    """
    from everstep.trainer.features.snapshots.pinned_buffers import OF_PROCESS
    from everstep.trainer.features.snapshots.snapshots import Snapshots

    def pinned(snapshots, number, plain=Snapshots._slot):
        slot = plain(snapshots, number)
        OF_PROCESS.resume_pinning()
        OF_PROCESS.wait_for_pinning()
        return slot

    Snapshots._slot = pinned
