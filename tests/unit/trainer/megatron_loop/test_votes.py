"""The ranks learn the peak memory of the fullest one from their votes."""

from torch.distributed import TCPStore

from everstep.trainer.megatron_loop.votes import Votes


def test_all_ranks_learn_the_highest_peak_and_no_keys_pile_up():
    server = TCPStore("127.0.0.1", 0, is_master=True)
    ranks = [Votes(TCPStore("127.0.0.1", server.port), rank, 3) for rank in range(3)]
    learned, keys = [], []
    for number, peaks in enumerate(
        [(5, 70, 9), (8, 70, 9), (80, 70, 9), (0, 0, 0)] + [(1,) * 3] * 2
    ):
        cast = [v.cast(str(number), peak_memory=p) for v, p in zip(ranks, peaks, strict=True)]
        for vote in cast:
            vote.result()
        learned.append({each.peak_memory for each in ranks})
        keys.append(server.num_keys())
    assert learned == [{70}, {70}, {80}, {80}, {80}, {80}]
    assert keys[-1] == keys[0] - 1
