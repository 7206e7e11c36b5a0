"""The control plane."""

import msgspec

# Every reader of a message or a file expects a ValueError for damaged data. msgspec raises one only
# from 0.21 on, and containers with vLLM have older versions.
if ValueError not in msgspec.DecodeError.__mro__:
    msgspec.DecodeError.__bases__ += (ValueError,)
