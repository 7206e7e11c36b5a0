"""What a rank does beyond stock Megatron, with one folder for each feature.

A feature's `feature.py` declares what it uses of Megatron. That declaration installs its hooks
(`trainer.hooks`), and is the version check. Where a feature also waits for other ranks or the
agent, that code lies directly in its folder, and the hooks in subfolders. Hang diagnosis tells the
two apart by their paths (`hangs/stack_snapshot.py`).

To add a feature, copy a short one such as `numerics/sums`:

1. In a new folder, write a class whose methods each take an intercepted `Call`.
2. Declare a `Feature` in its `feature.py`: the function and parameters that each method hooks, the
   other names that it uses, and how a job fares without it. `hooks/names.py` has the notation, and
   private names of torch go into `hooks/torch_names.py`.
3. Give it a place in `in_order` in `adapter/features.py`, where later hooks wrap earlier ones, and
   give its folder one in pyproject.toml's order.
4. Pass an object of the class to `hooks.attach` while a generation activates. Its hooks run until
   the plan ends.

Read flags from `library.current().arguments()`, and change them with `arguments.edit`. From
Megatron 0.21 on, both reach the config container (`hooks/container.py`).

An unexpected error in a hook is recognized as ours (`adapter/own_bugs.py`), and the failure policy
bans its feature. So the other features must work without yours, unless you leave `without` empty.
"""
