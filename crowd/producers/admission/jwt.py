"""Authentication by a JSON Web Token (RFC 7519) in ``Authorization: Bearer``. No I/O.

joserfc parses tokens, verifies signatures and validates claims. The policy follows RFC 8725:

- Only public-key algorithms are accepted, so neither ``none`` nor an HMAC keyed with a public key.
- Keys come only from the issuer's key set. ``jwk``, ``jku``, ``x5c`` and ``x5u`` are ignored.
- ``iss``, ``exp`` and ``sub`` are required. So is ``aud``, unless the route names its clients
  instead. A token must then have no ``aud``, which every ID token has.

Invariant: a token gets 401 only if it is known to be invalid. The issuer may have a new key,
even under the same key id, so a token that no cached key verifies is `KEYS_UNAVAILABLE` until the
key set has been fetched again. The claims are checked first, so that an expired or foreign token
causes no fetch. Permissions are checked last, so that only a genuine token gets 403.

Invariant: a rejection quotes nothing from the token.
"""

from __future__ import annotations

import re
import warnings
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from joserfc import jws
from joserfc.errors import ClaimError, ExpiredTokenError, JoseError, SecurityWarning
from joserfc.jwk import ECKey, OKPKey, RSAKey
from joserfc.jwt import JWTClaimsRegistry

from crowd.config.credentials import TOKEN_PRODUCER
from crowd.config.options import CLAIMS_SINCE, USES_JWT
from crowd.model.message import ISSUER_HEADER, SUBJECT_HEADER
from crowd.producers.admission.claims import (
    PASSED_BYTES_MAX,
    check_permissions,
    claim_headers,
    client_of,
)
from crowd.producers.admission.verdict import (
    AuthenticatedProducer,
    RejectionReason,
    RequestRejection,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.config.policy import JwtPolicy
    from crowd.producers.admission.verdict import RequestToCheck

type PublicKey = RSAKey | ECKey | OKPKey

ALGORITHMS: Final = (
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512",
    "EdDSA", "Ed25519", "Ed448",
)  # fmt: skip

KEYS_MAX: Final = 100
"""Maximum size of a key set. Providers publish between one and about ten keys."""

KEYS_TRIED_MAX: Final = 4
"""Keys tried for a token without a key id, because each costs a signature verification."""

RSA_BITS_MIN: Final = 2_048  # RFC 7518, section 3.3

_KEY_TYPES: Final[dict[str, type[PublicKey]]] = {"RSA": RSAKey, "EC": ECKey, "OKP": OKPKey}
_PUBLIC_MEMBERS: Final = ("kty", "kid", "use", "key_ops", "alg", "n", "e", "crv", "x", "y")
_CHECKED_CLAIMS: Final = ("iss", "aud", "sub", "exp", "nbf")

_SUBJECT: Final = re.compile(r"(?! )[ -~]{1,255}(?<! )")
"""OpenID Connect Core, section 2. A header loses outer spaces, so "ann " would become "ann"."""

# On malformed input, joserfc raises the errors of the decoders below it as well as its own.
_MALFORMED_INPUT: Final = (JoseError, ValueError, TypeError, LookupError, RecursionError)

# The issuer chooses the name "EdDSA", which RFC 9864 deprecates. An operator cannot act on that.
warnings.filterwarnings("ignore", "EdDSA is deprecated", SecurityWarning)


class _Registry(jws.JWSRegistry):
    max_header_length = 8_192  # some issuers include their certificate


# Issuers add header parameters of their own, which RFC 7515, section 4, says to ignore.
_REGISTRY: Final = _Registry(algorithms=ALGORITHMS, strict_check_header=False)

_INVALID_CHALLENGE: Final = ((b"WWW-Authenticate", b'Bearer realm="crowd", error="invalid_token"'),)


def _invalid(detail: str) -> RequestRejection:
    return RequestRejection(RejectionReason.INVALID_TOKEN, detail, _INVALID_CHALLENGE)


KEYS_UNAVAILABLE: Final = RequestRejection(
    RejectionReason.SIGNING_KEYS,
    "The node does not have the token's signing key, and cannot fetch the issuer's keys now",
    retry_after_s=5,
)
_MISSING: Final = RequestRejection(
    RejectionReason.NO_CREDENTIAL,
    "The token is missing; expected 'Authorization: Bearer TOKEN'",
    ((b"WWW-Authenticate", b'Bearer realm="crowd"'),),
    absent=True,
)
_EXPIRED: Final = RequestRejection(
    RejectionReason.EXPIRED_TOKEN, "Get a new token and retry", _INVALID_CHALLENGE
)
_SEVERAL: Final = _invalid("The request has several Authorization headers; send one")
_MALFORMED: Final = _invalid("The token is not a signed JWT; it may be opaque or encrypted")
_ALGORITHM: Final = _invalid(f"The token's algorithm is not one of {', '.join(ALGORITHMS)}")
_UNKNOWN_KEY: Final = _invalid("The token is not signed with one of the issuer's current keys")
_BAD_SIGNATURE: Final = _invalid("The token's signature is invalid")
_SENDER_CONSTRAINED: Final = _invalid("The token is bound to a key (cnf); send a bearer token")
_FOREIGN_CLIENT: Final = _invalid("The token's client is not in the route's jwt.allowed_clients")
_CLAIMS_TOO_LARGE: Final = _invalid(
    f"The token's claims in the route's jwt.claim_to_headers exceed {PASSED_BYTES_MAX:,} bytes"
)
_INVALID_CLAIM: Final = {
    "iss": _invalid("The token's iss claim is not the route's jwt.issuer"),
    "aud": _invalid("The token's aud claim is not in the route's jwt.audience"),
    "sub": _invalid("The token's sub claim must be 1 to 255 printable ASCII characters"),
    "exp": _invalid("The token's exp claim is missing or not a number"),
    "nbf": _invalid("The token is not valid yet, according to its nbf claim and the node's clock"),
}


class _KeySetDocument(msgspec.Struct):
    keys: list[dict[str, Any]]


def parse_key_set(document: bytes) -> list[PublicKey]:
    """Return the keys of a JWK Set that can verify a token. Raises ValueError if it is not one.

    Other keys are skipped (RFC 7517, section 5). The error quotes nothing from `document`.
    """
    try:
        members = msgspec.json.decode(document, type=_KeySetDocument).keys
    except ValueError, RecursionError:
        raise ValueError("the response is not a JSON Web Key Set") from None
    if len(members) > KEYS_MAX:
        raise ValueError(f"the key set has more than {KEYS_MAX} keys")
    keys = []
    for jwk in members:
        with suppress(*_MALFORMED_INPUT):
            keys.append(_import_public_key(jwk))
    return keys


def _import_public_key(jwk: dict[str, Any]) -> PublicKey:
    key = _KEY_TYPES[jwk["kty"]].import_key({k: jwk[k] for k in _PUBLIC_MEMBERS if k in jwk})
    if isinstance(key, RSAKey) and key.public_key.key_size < RSA_BITS_MIN:
        raise ValueError("the key is too short")
    if not _Registry.filter_algorithms(key, list(ALGORITHMS)):
        raise ValueError("the key is not for signatures")
    return key


def user_id(issuer: str, subject: str) -> str:
    """Return the text that identifies a user among all issuers."""
    return f"{issuer}\0{subject}"


class JwtAuthenticator:
    """Verifier of one route's tokens. `current_keys` returns the issuer's keys, if any are known."""

    def __init__(self, policy: JwtPolicy, current_keys: Callable[[], Sequence[PublicKey]]) -> None:
        self._policy = policy
        self._current_keys = current_keys
        self.log_format_min = CLAIMS_SINCE if policy.claim_to_headers else USES_JWT.since_format

    def authenticate(self, request: RequestToCheck) -> AuthenticatedProducer | RequestRejection:
        """Identify the user, and replace the token with its issuer, subject and passed claims."""
        values = request.header_values(b"authorization")
        if len(values) > 1:
            return _SEVERAL
        scheme, _, token = b"".join(values).partition(b" ")
        if scheme.lower() != b"bearer":
            return _MISSING
        claims = self._verify_token(token.strip(), request)
        if isinstance(claims, RequestRejection):
            return claims
        passed = claim_headers(self._policy, claims)
        if passed is None:
            return _CLAIMS_TOO_LARGE
        issuer, subject = self._policy.issuer, claims["sub"]
        keeps_token = self._policy.forward_token
        headers = [
            each for each in request.headers if keeps_token or each[0].lower() != b"authorization"
        ]
        headers += *passed, (ISSUER_HEADER, issuer.encode()), (SUBJECT_HEADER, subject.encode())
        return AuthenticatedProducer(TOKEN_PRODUCER, headers, user_id(issuer, subject))

    def _verify_token(
        self, token: bytes, request: RequestToCheck
    ) -> dict[str, Any] | RequestRejection:
        """Return the claims of a valid token that has the required permissions."""
        try:
            signed = jws.extract_compact(token, registry=_REGISTRY)
            claims = msgspec.json.decode(signed.payload, type=dict[str, Any])
        except _MALFORMED_INPUT:
            return _MALFORMED
        header = signed.protected
        # "crit" and "b64" announce extensions of JWS that an access token does not use.
        if not isinstance(header, dict) or "crit" in header or "b64" in header:
            return _MALFORMED
        if header["alg"] not in ALGORITHMS:
            return _ALGORITHM
        rejection = self._check_claims(claims, request.wall_s)
        rejection = rejection or self._check_signature(signed, is_final=request.has_fresh_keys)
        return rejection or check_permissions(self._policy, claims) or claims

    def _check_claims(self, claims: dict[str, Any], wall_s: float) -> RequestRejection | None:
        policy = self._policy
        if policy.audience is None and "aud" in claims:
            return _INVALID_CLAIM["aud"]
        registry = JWTClaimsRegistry(
            int(wall_s), int(policy.leeway_s),
            iss={"essential": True, "value": policy.issuer},
            aud={"essential": policy.audience is not None, "values": list(policy.audience or ())},
            sub={"essential": True},
            exp={"essential": True},
        )  # fmt: skip
        try:
            registry.validate({name: claims[name] for name in _CHECKED_CLAIMS if name in claims})
        except ExpiredTokenError:
            return _EXPIRED
        except ClaimError as error:
            return _INVALID_CLAIM[error.claim.partition(",")[0]]  # missing claims are listed
        if not _SUBJECT.fullmatch(claims["sub"]):
            return _INVALID_CLAIM["sub"]
        if policy.allowed_clients and client_of(claims) not in policy.allowed_clients:
            return _FOREIGN_CLIENT
        # Accepting it without the proof of possession would undo its protection (RFC 9449, 7.2).
        return _SENDER_CONSTRAINED if "cnf" in claims else None

    def _check_signature(
        self, signed: jws.CompactSignature, *, is_final: bool
    ) -> RequestRejection | None:
        key_id = signed.protected.get("kid")
        candidates = [key for key in self._current_keys() if key_id in (None, key.kid)]
        for key in candidates[:KEYS_TRIED_MAX]:
            with suppress(*_MALFORMED_INPUT):  # also raised if the key is for another algorithm
                if jws.validate_compact(signed, key, registry=_REGISTRY):
                    return None
        if is_final and candidates and key_id is not None:
            return _BAD_SIGNATURE
        return _UNKNOWN_KEY if is_final else KEYS_UNAVAILABLE
