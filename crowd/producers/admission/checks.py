"""Admission of requests to one route. No I/O.

The order is: rate limit by address, CORS, authentication, rate limit by producer, content. The
allowlist precedes them all, and is applied by the caller because it also covers reads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.producers.admission.allowlist import ClientAllowlist
from crowd.producers.admission.api_keys import ApiKeyAuthenticator
from crowd.producers.admission.body_check import RouteBodyValidator, body_validator_settings
from crowd.producers.admission.certificates import CertificateAuthenticator
from crowd.producers.admission.content import BODILESS_METHODS
from crowd.producers.admission.cors import CorsChecker
from crowd.producers.admission.guards import RouteGuards
from crowd.producers.admission.jwt import KEYS_UNAVAILABLE, JwtAuthenticator
from crowd.producers.admission.rate_limit import ProducerRateLimiter, ipv4_or_ipv6_64_prefix
from crowd.producers.admission.signatures import SignatureAuthenticator
from crowd.producers.admission.verdict import (
    AdmittedRequest,
    AuthenticatedProducer,
    RejectionReason,
    RequestRejection,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.config.policy import AdmissionPolicy
    from crowd.credentials.secrets import SecretKeyring
    from crowd.producers.admission.body_check import ValidatedBody
    from crowd.producers.admission.jwt import PublicKey
    from crowd.producers.admission.signatures import SignatureVerifier
    from crowd.producers.admission.verdict import AdmissionResult, Header, RequestToCheck

EARLY_BYTES: Final = 16 * 1024
"""Larger requests are checked before the body is read. Smaller ones are checked afterwards,
which keeps the connection open after a rejection.
"""

ProducerAuthenticator = ApiKeyAuthenticator | CertificateAuthenticator | SignatureAuthenticator

_NO_BROWSERS: Final = RequestRejection(
    RejectionReason.FOREIGN_PAGE, "CORS is not enabled on this route"
)
_NO_STATUS_AUTH: Final = RequestRejection(
    RejectionReason.SIGNATURE,
    "Status queries are not available on a route that authenticates only by signature",
)


class RouteAdmissionChecker:
    """The checks that a request to one route must pass before it is stored or proxied.

    A request with a body of at most `early_check_bytes` needs no check before its body has arrived.
    The constructor raises ValueError for an invalid policy.
    """

    def __init__(
        self,
        policy: AdmissionPolicy,
        secrets: SecretKeyring[SignatureVerifier] | None = None,
        signing_keys: Callable[[], Sequence[PublicKey]] = tuple,
        *,
        replaces_keys_of: frozenset[str] = frozenset(),
        work_limit_us: int | None = None,
        rate_limiter: ProducerRateLimiter | None = None,
    ) -> None:
        self.path = policy.path
        self.guards = RouteGuards.of(policy)
        self._replaces_keys_of = replaces_keys_of
        self.allowlist = (
            ClientAllowlist(policy.allow_from, policy.path) if policy.allow_from else None
        )
        self._jwt = JwtAuthenticator(policy.jwt, signing_keys) if policy.jwt else None
        self._requires_any = policy.require == "any"
        self._keys = (
            ApiKeyAuthenticator(
                policy.keys,
                policy.key_from,
                policy.decoded_bytes_max,
                work_limit_us,
                is_bulk=bool(policy.many),
            )
            if policy.keys
            else None
        )
        self.query_key_names = frozenset() if self._keys is None else self._keys.query_names
        self._cors = CorsChecker(policy.cors, policy.methods) if policy.cors else None
        self.body_check = RouteBodyValidator(body_validator_settings(policy))
        self._content = self.body_check.content
        self._rate = (rate_limiter or ProducerRateLimiter(policy.rate)) if policy.rate else None
        route_bytes_max = policy.content.body_bytes_max if policy.content else EARLY_BYTES
        self.early_check_bytes = min(EARLY_BYTES, route_bytes_max)
        signatures = None
        if policy.signature is not None:
            assert secrets is not None, "a signature policy requires secrets"
            signatures = SignatureAuthenticator(policy.signature, secrets)
        certificates = (
            CertificateAuthenticator(policy.certificates) if policy.certificates else None
        )
        methods = (self._keys, certificates, signatures)
        self._authenticators: list[ProducerAuthenticator] = [
            each for each in methods if each is not None
        ]
        # Signatures cover a body, so they cannot authenticate a status query, which has none.
        self._query_authenticators = [
            each for each in self._authenticators if each is not signatures
        ]
        others = (self._cors, self._content, self._rate, certificates, signatures, self._jwt)
        self.bulk_selector = policy.many if isinstance(policy.many, str) else ""
        self._has_event_ids = policy.idempotency != "header"
        checks_body = policy.many or self._has_event_ids
        has_other_checks = checks_body or any(each is not None for each in others)
        self.requires_auth = policy.requires_auth
        self.has_cors = self._cors is not None
        self._only_keys = None if has_other_checks else self._keys

    def check_request(self, request: RequestToCheck) -> AdmissionResult:
        """Run all checks synchronously, however large the body is."""
        verdict = self.check_without_validating_body(request)
        if isinstance(verdict, RequestRejection):
            return verdict
        return merge_body_validation(verdict, self.body_check.validate(request))

    def check_without_validating_body(self, request: RequestToCheck) -> AdmissionResult:
        verdict = self._check_rate_cors_and_auth(request, self._authenticators)
        if self._content is None or isinstance(verdict, RequestRejection):
            return verdict
        rejection = self._content.check_size_limits(request.headers, len(request.body))
        return rejection or self._content.check_type_unless_bodiless(request) or verdict

    def try_api_key_fast_path(self, headers: list[Header]) -> AdmittedRequest | None:
        """Fast path for routes that check only an API key header; None if full checks must run."""
        identity = None if self._only_keys is None else self._only_keys.verify_header_key(headers)
        if isinstance(identity, AuthenticatedProducer):
            headers = identity.headers_to_forward(self._replaces_keys_of)
            return AdmittedRequest(identity.name, headers, credential=identity.credential)
        return None

    def check_message_status_query(self, request: RequestToCheck) -> AdmissionResult:
        """Authenticate and rate limit a message status query like a write to the same route."""
        return self._check_rate_cors_and_auth(request, self._query_authenticators)

    def _check_rate_cors_and_auth(
        self, request: RequestToCheck, authenticators: Sequence[ProducerAuthenticator]
    ) -> AdmissionResult:
        """Apply the rate limit, the CORS policy and authentication."""
        if rejection := self._rate_limit_by_address(request):
            return rejection
        cors_headers = self._check_origin(request)
        if isinstance(cors_headers, RequestRejection):
            return cors_headers
        producer = self._identify_producer(request, authenticators)
        if isinstance(producer, RequestRejection):
            return producer
        if self._rate is not None and not self._rate.by_address:
            rejection = self._rate.check_rate(producer.user or producer.name, request.now_s)
        headers = producer.headers_to_forward(self._replaces_keys_of)
        credential = producer.credential
        if self._requires_any and self._has_event_ids:  # a spare credential may identify the sender
            found = (each.authenticate(request) for each in authenticators)
            credential = b"".join(
                x.credential for x in found if isinstance(x, AuthenticatedProducer)
            )
        log_format_min = self._jwt.log_format_min if self._jwt and producer.user else 0
        return rejection or AdmittedRequest(
            producer.name,
            headers,
            cors_headers,
            user=producer.user,
            log_format_min=log_format_min,
            credential=credential,
        )

    def admits_origin_and_credentials(self, request: RequestToCheck) -> bool:
        """Check a request again, without counting it against the rate limit."""
        origin = self._check_origin(request)
        producer = self._identify_producer(request, self._authenticators)
        return not any(isinstance(each, RequestRejection) for each in (origin, producer))

    def _identify_producer(
        self, request: RequestToCheck, authenticators: Sequence[ProducerAuthenticator]
    ) -> AuthenticatedProducer | RequestRejection:
        if self._jwt is not None:
            return self._authenticate_with_jwt(self._jwt, request, authenticators)
        if self._authenticators and not authenticators:
            return _NO_STATUS_AUTH
        return self._authenticate(request, authenticators)

    def preflight_headers(self, headers: Sequence[Header]) -> tuple[Header, ...] | RequestRejection:
        return _NO_BROWSERS if self._cors is None else self._cors.preflight_headers(headers)

    def cors_headers(self, request_headers: Sequence[Header]) -> tuple[Header, ...]:
        return () if self._cors is None else self._cors.cors_headers(request_headers)

    def check_before_body(
        self, request: RequestToCheck, body_bytes: int | None, *, expects_continue: bool
    ) -> RequestRejection | None:
        """Return a rejection based on the head alone. `body_bytes` is the declared size, if any."""
        if expects_continue or body_bytes is None or body_bytes > EARLY_BYTES:
            rejection = self._check_request_head(request, body_bytes)
            if rejection is not None:
                return self._rate_limit_by_address(request) or rejection
        if self._content is None:
            return None
        return self._content.check_size_limits(request.headers, body_bytes or 0)

    def is_authenticated_by_head(self, request: RequestToCheck) -> bool:
        """Return whether the head has a valid API key, certificate or token. Counts nothing."""
        return any(
            isinstance(each.authenticate(request), AuthenticatedProducer)
            for each in (*self._query_authenticators, self._jwt)
            if each is not None
        )

    def _check_request_head(
        self, request: RequestToCheck, body_bytes: int | None
    ) -> RequestRejection | None:
        origin_verdict = self._check_origin(request)
        if isinstance(origin_verdict, RequestRejection):
            return origin_verdict
        if self._jwt is not None and (rejection := self._check_token_early(self._jwt, request)):
            return rejection
        has_alternatives = len(self._authenticators) > 1 or self._jwt is not None
        if self._keys is not None and not (self._requires_any and has_alternatives):
            identity = self._keys.authenticate(request)
            # A key in the query or the body is checked only once the request is complete.
            if isinstance(identity, RequestRejection) and not (
                identity.absent and self._keys.selectors
            ):
                return identity
        # A GET or DELETE needs no Content-Type if its body turns out to be empty.
        if self._content is None or (request.method in BODILESS_METHODS and not body_bytes):
            return None
        return self._content.check_content_type(request)

    def _check_token_early(
        self, jwt: JwtAuthenticator, request: RequestToCheck
    ) -> RequestRejection | None:
        """Reject a token before the body is read, unless the full check might still admit it."""
        user = jwt.authenticate(request)
        if not isinstance(user, RequestRejection) or user is KEYS_UNAVAILABLE:
            return None
        return None if user.absent and self._requires_any and self._authenticators else user

    def _rate_limit_by_address(self, request: RequestToCheck) -> RequestRejection | None:
        """Apply the per-address rate limit. It precedes authentication, so guesses count too."""
        # The first check of a request that waited for signing keys has already counted it.
        if self._rate is None or not self._rate.by_address or request.has_fresh_keys:
            return None
        return self._rate.check_rate(ipv4_or_ipv6_64_prefix(request.client), request.now_s)

    def _check_origin(self, request: RequestToCheck) -> tuple[Header, ...] | RequestRejection:
        if self._cors is None:
            return ()
        return self._cors.check_origin(request.headers, over_tls=request.over_tls)

    def _authenticate_with_jwt(
        self,
        jwt: JwtAuthenticator,
        request: RequestToCheck,
        others: Sequence[ProducerAuthenticator],
    ) -> AuthenticatedProducer | RequestRejection:
        """Verify the token, and `others` as ``require`` says.

        Another credential replaces only a missing token. If it could replace one that fails, a
        user's request would be stored without the user, and with the token.
        """
        user = jwt.authenticate(request)
        if isinstance(user, RequestRejection):
            is_replaceable = user.absent and self._requires_any and others
            return self._authenticate_any(request, others) if is_replaceable else user
        if self._requires_any and self._keys is not None:
            return replace(user, headers=self._keys.strip_api_keys(user.headers))
        if self._requires_any or not others:
            return user
        producer = self._authenticate(replace(request, headers=user.headers), others)
        if isinstance(producer, RequestRejection):
            return producer
        return replace(producer, user=user.user)

    def _authenticate(
        self, request: RequestToCheck, authenticators: Sequence[ProducerAuthenticator]
    ) -> AuthenticatedProducer | RequestRejection:
        """Require all or any of `authenticators`. The first that succeeds names the producer."""
        if self._requires_any:
            return self._authenticate_any(request, authenticators)
        found: AuthenticatedProducer | None = None
        for each in authenticators:
            identity = each.authenticate(request)
            if isinstance(identity, RequestRejection):
                return identity
            # API keys come first, so the forwarded headers are those with the key removed.
            if found is not None:
                identity = replace(found, credential=found.credential + identity.credential)
            found = identity
        return found or AuthenticatedProducer("", request.headers)

    def _authenticate_any(
        self, request: RequestToCheck, authenticators: Sequence[ProducerAuthenticator]
    ) -> AuthenticatedProducer | RequestRejection:
        rejections: list[RequestRejection] = []
        for each in authenticators:
            identity = each.authenticate(request)
            if isinstance(identity, AuthenticatedProducer):
                if self._keys is None or each is self._keys:
                    return identity
                headers = self._keys.strip_api_keys(identity.headers)
                return replace(identity, headers=headers)
            rejections.append(identity)
        # Prefer a temporary failure to check, because a retry may succeed. Next prefer a wrong
        # credential, which is more informative than a missing one.
        rejections.sort(
            key=lambda each: (each.reason is not RejectionReason.UNCHECKED, each.absent)
        )
        return rejections[0] if rejections else AuthenticatedProducer("", request.headers)


def merge_body_validation(
    admitted: AdmittedRequest, body_result: ValidatedBody | RequestRejection
) -> AdmissionResult:
    """Return the final result for a request that passed all checks other than body validation.

    That is the body's rejection, or `admitted` plus the messages and deduplication ids in the body.
    """
    if isinstance(body_result, RequestRejection):
        return body_result
    return replace(admitted, elements=body_result.elements, event_ids=body_result.event_ids)
