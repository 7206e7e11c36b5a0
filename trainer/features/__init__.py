"""The adapter: the only code in a rank that imports Megatron or uses its private names.

It is a list of features (`features.py`). Each has a folder, whose `feature.py` declares what it
uses of Megatron. That declaration installs its hooks (`hooks.py`), and is the version check.

To add a feature, copy a short one such as `sums`:

1. In a new folder, write a class whose methods each take an intercepted `Call`.
2. Declare a `Feature` in its `feature.py`: the function and parameters that each method hooks, the
   other names that it uses, and how a job fares without it. `names.py` has the notation, and
   private names of torch go into `torch_names.py`.
3. Give it a place in `in_order` in `features.py`. Later hooks wrap earlier ones.
4. Pass an object of the class to `hooks.attach` while a generation activates. Its hooks run until
   the plan ends.

Read flags from `library.current().arguments()`, and change them with `arguments.edit`. From
Megatron 0.21 on, both reach the config container (`container.py`).

An unexpected error in a hook is recognized as ours (`own_bugs.py`), and the failure policy bans its
feature. So the other features must work without yours, unless you leave `without` empty.
"""
