"""Sign and check what only a training's own processes, its operator and its owner may supply.

The operator keeps a random key in the training's Secret, and only the pods' entrypoints read it. A script's processes
get a key that is derived from it and serves only for profiles. A training with `security.transport: Insecure` has none.
"""

import hmac

KEY_VARIABLE = "PACELINE_SIGNING_KEY"
PROFILE_KEY_VARIABLE = "PACELINE_PROFILE_KEY"
SECRET_ITEM = "signing.key"  # noqa: S105 - It names the key's entry in the Secret.
LENGTH = 64  # Hexadecimal digits.
NONCE_LENGTH = 16  # The random half of a profile's ID.


def secret_name(training: str, uid: str) -> str:
    """Return the name of a training's Secret. A later training with the same name gets a different one."""
    return f"{training}-tls-{uid[:8]}"


def sign(key: str, purpose: str, data: bytes = b"") -> str:
    """Return the HMAC of `data`, which is valid for no other purpose."""
    return hmac.digest(hmac.digest(key.encode(), purpose.encode(), "sha256"), data, "sha256").hex()


def link_password(key: str, pod_id: bytes) -> bytes:
    """Return the line with which the operator authenticates itself to one pod."""
    return sign(key, "link", pod_id).encode()


def profile_key(key: str) -> str:
    """Return the key that signs requests for profiles, or "" for a training without a key."""
    return key and sign(key, "profile key")


def profile_id(key: str, nonce: str) -> str:
    """Return the ID of a request for a profile: the nonce, followed by its signature."""
    return nonce + sign(key, "profile", nonce.encode())[:NONCE_LENGTH]
