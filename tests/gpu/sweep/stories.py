"""What befalls a job under everstep. It saves in iterations 4 and 8."""

from tests.gpu.conformance.scenario import Start

LOST_GPU = "lost GPU"
STORIES = {
    "healthy": (Start(),),
    "kill": (Start(at={7: "kill"}),),
    LOST_GPU: (Start(at={3: "lose_gpu", 6: "regain_gpu"}),),
    "stop": (Start(at={5: "cancel"}), Start()),
    "kill before the first update": (Start(at={1: "kill"}),),
    "kill before the first save": (Start(at={3: "kill"}),),
    "stop before the first save": (Start(at={1: "cancel"}), Start()),
    "power cut before the first save": (Start(at={3: "cut_power"}), Start()),
}
FROM_MEMORY = "kill", LOST_GPU, "kill before the first save"


def story_of(job, seed):
    """Seed 0 gives a job its own story, and each further seed the next one."""
    # A job that loses a GPU has twice the ranks, so that it has a second replica.
    names = [it for it in STORIES if it not in job.never.split(", ")]
    names = [it for it in names if it != LOST_GPU or job.ranks <= 2]
    return names[(names.index(job.story) + seed) % len(names)]
