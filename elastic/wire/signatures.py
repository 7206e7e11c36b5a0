"""What a job's processes derive from its token, which they never send to each other.

A *signature* proves that a holder of the token wrote some data. To open a connection to an agent, a
client says `HELLO`, gets a random *challenge*, and answers with its signature. That *proof* is
worthless on any other connection. What follows it is neither encrypted nor signed as a whole.

The ranks' votes, the orders to guests and each snapshot's index are signed. The index is loaded
with `weights_only`, but with delayed FP8 scaling, Transformer Engine unpickles a part of it without
restrictions. Snapshots on disk have no signature, so they are only as safe as --save. Weights and
optimizer state have checksums, which detect corruption but not tampering. torch's own keys in the
TCPStore are not signed either.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets

SIGNATURE_BYTES = hashlib.sha256().digest_size
CHALLENGE_BYTES = 32
HELLO = b"everstep"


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


def challenge_for(greeting: bytes) -> bytes:
    """Return a new challenge. Raises ValueError unless a client's `greeting` asks for one."""
    if greeting != HELLO:
        raise ValueError("it does not begin with everstep's greeting")
    return secrets.token_bytes(CHALLENGE_BYTES)


def proof_of(token: str, challenge: bytes) -> bytes:
    """Return a client's answer to the challenge of one of the job's agents."""
    return Signer(token, "password").sign(challenge)


def check_proof(sent: bytes, token: str, challenge: bytes) -> None:
    """Raise ValueError unless a client has `sent` the answer to this challenge."""
    if not hmac.compare_digest(sent, proof_of(token, challenge)):
        raise ValueError("its sender does not know this job's token")
