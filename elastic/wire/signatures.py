"""What a job's processes derive from its token, which they never send to each other.

The *password* opens a connection to an agent, and travels in clear text. A *signature* proves that
a holder of the token wrote some data, and knowing the password does not help to forge one.

The ranks' votes, the orders to guests and each snapshot's index are signed. The index is loaded
with `weights_only`, but with delayed FP8 scaling, Transformer Engine unpickles a part of it without
restrictions. Snapshots on disk have no signature, so they are only as safe as --save. Weights and
optimizer state have checksums, which detect corruption but not tampering. torch's own keys in the
TCPStore are not signed either.
"""

from __future__ import annotations

import hashlib
import hmac

SIGNATURE_BYTES = hashlib.sha256().digest_size


class Signer:
    """Signs data with HMAC-SHA256 for one `purpose`, outside which the signatures are invalid."""

    def __init__(self, token: str, purpose: str) -> None:
        key = hmac.digest(token.encode(), purpose.encode(), "sha256")
        self._keyed = hmac.new(key, digestmod="sha256")

    def sign(self, data: bytes) -> bytes:
        """Return the signature of `data`."""
        # Unlike `hmac.digest`, this keeps the GIL for small data. A thread that checks thousands
        # of signatures would otherwise wait for the GIL after each.
        state = self._keyed.copy()
        state.update(data)
        return state.digest()

    def has_signed(self, data: bytes, signature: bytes) -> bool:
        """Return whether `signature` is that of `data`."""
        return hmac.compare_digest(signature, self.sign(data))


def password_of(token: str) -> bytes:
    """Return what a client sends first on a connection to one of the job's agents."""
    return Signer(token, "password").sign(b"")


def check_password(sent: bytes, token: str) -> None:
    """Raise ValueError unless a client has `sent` the job's password."""
    if not hmac.compare_digest(sent, password_of(token)):
        raise ValueError("it does not begin with this job's password")
