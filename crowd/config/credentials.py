"""Which credentials a file accepts, and the producer that each one names. No I/O."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

from crowd.model.command import FINGERPRINT_DIGITS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.policy import AdmissionPolicy
    from crowd.model.command import Credentials

TOKEN_PRODUCER: Final = "jwt"  # noqa: S105  a name
"""The producer of a request that only a token authenticates."""


def producers_by_credential(policy: AdmissionPolicy, scope: str = "") -> dict[str, str]:
    """Return a route's producers by a digest of their credential.

    The file has no digest of a signature's secret or of a token, so only `scope` distinguishes those.
    """
    names = {digest: key.name for key in policy.keys for digest in key.sha256}
    names |= {subject: each.name for each in policy.certificates for subject in each.names}
    names |= {f"signature{scope}": policy.signature.name} if policy.signature else {}
    recorded = policy.producer_names
    producers = {_digest(each): name for each, name in names.items() if name in recorded}
    if policy.jwt and (policy.require == "any" or not producers):
        producers[f"token{scope}"] = TOKEN_PRODUCER
    return producers


def credentials_of(policies: Iterable[AdmissionPolicy]) -> Credentials:
    found = (x for each in policies for x in producers_by_credential(each, each.path).items())
    return tuple(sorted({(_digest(each)[:FINGERPRINT_DIGITS], name) for each, name in found}))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
