"""Cross-checks a route's ``jwt`` and ``allow_from`` with its other keys and with its consumers."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from msgspec.structs import replace

from crowd.config import options
from crowd.config.definition_tables import LOOPBACK_HOST, check_tls_and_egress_settings
from crowd.config.value_types import URL
from crowd.model.url_scheme import scheme_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.policy import AdmissionPolicy, JwtPolicy
    from crowd.config.settings import ConsumerSettings
    from crowd.config.table_reader import ConfigReport, TableReader
    from crowd.model.definition import RouteDefinition


def check_jwt_policy(route: TableReader, policy: AdmissionPolicy) -> AdmissionPolicy:
    """Report conflicts of ``jwt``. Return `policy` with CORS settings that let pages send a token."""
    if policy.jwt is None:
        return policy
    _check_key_source(route.subtable("jwt"), policy.jwt)
    _check_audience(route.subtable("jwt"), policy.jwt)
    if policy.keys and {"bearer", "basic"} & set(policy.key_from):
        expected = 'a header such as "header:X-Api-Key", because jwt uses the Authorization header'
        route.add_problem("key_from", expected)
    cors = policy.cors
    if cors is None or {"*", "authorization"} & set(map(str.lower, cors.headers)):
        return policy
    return replace(policy, cors=replace(cors, headers=(*cors.headers, "Authorization")))


def _check_audience(table: TableReader, jwt: JwtPolicy) -> None:
    if not (table.has("audience") or table.has("allowed_clients")):
        expected = "the tokens' aud claim, or allowed_clients if they have none"
        table.add_problem("audience", expected)
    names_client = not set(jwt.audience or ()).isdisjoint(jwt.allowed_clients or ())
    if names_client and not (jwt.scopes or jwt.claims):
        table.warn("audience", "names a client, so its ID tokens may be accepted; require scopes")


def _check_key_source(table: TableReader, jwt: JwtPolicy) -> None:
    key, url = ("jwks_url", jwt.jwks_url) if table.has("jwks_url") else ("issuer", jwt.issuer)
    if not url:
        return  # its own error has been reported
    try:
        URL.parse(url.partition("?")[0] if key == "jwks_url" else url)
    except ValueError:
        table.add_problem(key, "a URL for OpenID discovery, because jwks_url is not set")
        return
    check_tls_and_egress_settings(table, key, url, jwt)
    if scheme_of(url) == "http" and not LOOPBACK_HOST.fullmatch(urlsplit(url).hostname or ""):
        table.warn(key, "uses plain HTTP, so anybody on the network can forge tokens; use https://")


def warn_if_reads_bypass_jwt(
    table: TableReader, stored_route: RouteDefinition, policy: AdmissionPolicy
) -> None:
    has_login = table.has("upstream_auth") or table.has("upstream_headers")
    if policy.jwt and has_login and stored_route.reads == "proxy":
        table.warn(
            "jwt",
            "does not apply to proxied reads, so every client reads with crowd's upstream credentials",
        )


def with_access_control_marks(route: RouteDefinition, policy: AdmissionPolicy) -> RouteDefinition:
    """Record in the replicated `route` that it has ``allow_from``, ``jwt`` or its claims.

    The route is then refused while a member is too old for them and would accept every request.
    """
    used = [(options.USES_JWT, policy.jwt), (options.USES_ALLOW_FROM, policy.allow_from)]
    if policy.jwt:
        used += [(mark, getattr(policy.jwt, name)) for name, mark in options.USES_CLAIMS.items()]
    marks = [(option.name, "true") for option, setting in used if setting]
    return replace(route, options=tuple(sorted((*route.options, *marks))))


def warn_if_batches_drop_users(
    report: ConfigReport, routes: Iterable[RouteDefinition], consumers: Iterable[ConsumerSettings]
) -> None:
    """Warn of HTTP consumers that get only the bodies of a route's messages, without their users."""
    paths = [route.path for route in routes if options.USES_JWT.value_or_default(route)]
    for consumer in consumers if paths else ():
        path = next(filter(consumer.subscribes_to, paths), None)
        sends_bodies = (
            consumer.is_http
            and consumer.batch is not None
            and consumer.batch.format != "cloudevents"
            and consumer.format == "request"
            and isinstance(consumer.transform, str)
        )
        if path and sends_bodies:
            report.warnings.append(
                f"consumer[{consumer.name}].batch omits the user that route {path} verifies; set "
                'batch.format = "cloudevents", or select "header:Crowd-Subject" in transform'
            )
