"""The page of the public functions, from their signatures and docstrings."""

import inspect

import everstep
from docs.reference.text import blocks, prose

COMPAT = """
## `everstep.ntp.layout.compat`

This module computes the splits of Megatron's own nonuniform tensor parallelism, which is
`megatron/core/distributed/nonuniform_tp.py` on its branch `dev`, under Megatron's names. It needs
neither torch nor a GPU. A job under everstep does not call it, because it
[plans its own layouts](reduced-tp.md).

Suppose that replica 0 of a TP8 job has lost two GPUs, and runs at TP6. Before gradients are
averaged, each full replica moves the shards of its last two ranks to the other six. For an MLP with
12,288 columns, a rank has 1,536 of them at TP8, and needs 2,048 at TP6:

```pycon
>>> from everstep.ntp.layout import compat
>>> config = compat.NonuniformTPConfig(tp_base=8, tp_spares=2, num_reduced_tp_dp_ranks=1)
>>> compat.get_active_ranks_for_dp(0, 8, config)
[0, 1, 2, 3, 4, 5]
>>> send, recv = compat.ntp_splits(num_shards=12288, local_extent=1536, tp_base=8, tp_spares=2)
>>> send[7]  # the columns that rank 7 sends to each rank
[256, 256, 256, 256, 256, 256, 0, 0]
>>> recv[0]  # the columns that rank 0 receives from each rank
[0, 0, 0, 0, 0, 0, 256, 256]

```

These equal Megatron's splits for all sizes that both degrees divide. For other sizes, the shards
differ by at most one unit, and nothing is dropped. A *layout* says how many units each rank of a
replica has, and which. Here, eight KV groups go to six ranks:

```pycon
>>> counts = compat.AtomCounts(kv_groups=8, mlp_columns=12288, vocab_rows=128256)
>>> shards = compat.layout_from_config(config, counts, replicas=4).replica(0).shards
>>> [shards.local_atoms("kv_group", rank) for rank in range(8)]
[2, 2, 1, 1, 1, 1, 0, 0]
>>> shards.owned("kv_group", 0)
(Range(start=0, stop=1), Range(start=6, stop=7))

```

`layout_from_faults` builds a layout from the faulty ranks of each replica, and keeps every healthy
GPU. `compute_uniform_tp_spares_with_parity` pads the same faults to the single reduced degree that
Megatron allows, and `config_from_layout` converts a layout back. Their docstrings have the details.
"""


def page() -> str:
    """The Markdown of api.md."""
    signature = str(inspect.signature(everstep.register_state)).replace("'", "")
    return blocks(
        "# Python API",
        "A script needs to import everstep only for [its own state](forks.md#your-own-state).",
        "## `everstep.register_state`",
        f"```python\neverstep.register_state{signature}\n```",
        prose(inspect.getdoc(everstep.register_state) or ""),
        COMPAT.strip(),
    )
