"""Every configuration key, declared once with its type, default and description.

To add one, see "Add an option" in docs/internals/architecture.md. Keys are read and listed in the order of
declaration. `crowd.config.destinations` adds the keys of queues and databases to `CONSUMER`. Checks
that involve several keys are in `node_tables`, `definition_tables` and `policy_tables`.
"""

from __future__ import annotations

from typing import Final

from crowd.config import jwt_types, policy, policy_types, settings, value_types
from crowd.config.schema import KeysReadSoFar, Option, TableSchema
from crowd.config.table_reader import REQUIRED, TableReader
from crowd.config.value_type import (
    duration_s_type,
    duration_us_type,
    enum_type,
    float_type,
    integer_type,
    size_bytes_type,
)
from crowd.config.value_types import BODY, DELAY, FLAG, LOCAL_PATH, NAME, SECRET, SIZE, STATUSES
from crowd.model import definition

METHODS_DEFAULT: Final = ["POST", "PUT", "PATCH", "DELETE"]


def _is_custom_signature_scheme(context: KeysReadSoFar) -> bool:
    return bool(context["type"] == "hmac")


# fmt: off
class OutboundAuthConfigKeys:
    """Declares the credentials that crowd sends to a consumer, upstream or webhook."""

    def __init__(self, table: TableSchema, prefix: str = "", since_format: int = 0) -> None:
        self.auth = prefix + "auth"
        self.user = table.add_option(f"{self.auth}.user", value_types.USER, None, """
            User name for [HTTP Basic authentication](../deliver/authentication.md#authenticate-to-your-service). Use a secret reference if the
            name itself is confidential, such as an API key.""", since_format=since_format)
        self.password = table.add_option(f"{self.auth}.password", SECRET, None, """
            Reference to the password, which must be a single line of text.""", since_format=since_format)
        self.bearer = table.add_option(f"{self.auth}.bearer", SECRET, None, """
            Reference to a token that is sent as `Authorization: Bearer`, instead of `user` and `password`.""", since_format=since_format)
        self.headers = table.add_option(prefix + "headers", value_types.CUSTOM_HEADERS, {}, """
            Headers to send, each with a constant value or a [reference to a secret](../deliver/authentication.md#authenticate-to-your-service).
            Constants are stored in the log. A header whose name contains `auth`, `cookie`, `credential`, `key`,
            `passw`, `secret`, `signature` or `token` must have a reference. Without TLS, these headers are sent in clear text.""", since_format=since_format)


def _add_oauth2_keys(table: TableSchema) -> None:
    table.add_option("auth.oauth2.token_url", value_types.WEBHOOK_URL, None, """
        Token endpoint for the [OAuth 2.0 client credentials grant](../deliver/authentication.md#oauth-20). The consumer's `tls` and
        `egress` also apply to it.""")
    table.add_option("auth.oauth2.client_id", value_types.TEXT, None, """
        Client identifier. Required with `token_url`.""")
    table.add_option("auth.oauth2.client_secret", SECRET, None, """
        Reference to the client secret. Required with `token_url`.""")
    table.add_option("auth.oauth2.client_auth", enum_type("basic", "body"), "basic", """
        How the client identifier and secret are sent: with HTTP Basic authentication, or in the request body.""")
    table.add_option("auth.oauth2.scopes", value_types.SCOPES, [], """
        Scopes to request.""")
    table.add_option("auth.oauth2.audience", value_types.TEXT, None, """
        The `audience` parameter, which some providers require to identify the API.""")
    table.add_option("auth.oauth2.endpoint_params", value_types.TOKEN_PARAMETERS, {}, """
        Additional parameters of the token request. They are stored in the log, so they must not be secret.""")


def uses_oauth2(table: TableReader, consumer: settings.ConsumerSettings) -> bool:
    """Return whether a consumer sets any OAuth 2.0 key to something other than its default."""
    # An invalid `token_url` is only in the table, not in the settings.
    return table.subtable("auth").subtable("oauth2").has("token_url") or consumer.auth.oauth2 != settings.OAuth2Settings()


def _add_signing_secrets(table: TableSchema, struct_field: str) -> None:
    table.add_field("signing_secrets", value_types.SECRETS, [], """
        References to the secrets that [sign](message-formats.md#signatures) requests. Each secret adds one signature.""", struct_field)


def _add_tls_and_egress_keys(table: TableSchema, *, as_settings: bool = False) -> None:
    """Declare ``tls`` and ``egress``, which are read in their stored form unless `as_settings`."""
    tls = table.add_table("tls", settings.TlsSettings) if as_settings else table.add_table("tls", definition.TlsFiles, struct_field="proof")
    tls.add_field("ca_file", value_types.SHARED_PATH, None, """
        CA bundle (PEM) that verifies the server, [instead of the system's](../deliver/authentication.md#tls-and-mtls). The `tls` options require `https://`
        in the URL of an HTTP service or of its token endpoint.""", "" if as_settings else "authority")
    tls.add_field("certificate", value_types.SHARED_PATH, None, """
        Client certificate (PEM) that crowd presents for mutual TLS. Requires `tls.private_key`.""")
    tls.add_field("private_key", value_types.SHARED_PATH, None, """
        Private key (PEM, unencrypted) of the client certificate. Requires `tls.certificate`.""")
    egress = table.add_table("egress", definition.EgressRules, struct_field="" if as_settings else "reach")
    egress.add_field("allow", value_types.NETWORKS, [], """
        [Egress allowlist](../deliver/authentication.md#restrict-outbound-connections): crowd connects only to these networks.
        `[]` allows every network that is not in `deny`.""")
    egress.add_field("deny", value_types.NETWORKS, list(definition.EgressRules().deny), """
        Egress denylist: crowd never connects to these networks. Ignored if `allow` is set.""")


def _add_tls_server_name(table: TableSchema, since_format: int = 0) -> Option[str | None]:
    return table.add_option("tls.server_name", value_types.SERVER_NAME, None, """
        Name that is sent in SNI and that the server's certificate must have, instead of the URL's host. It does not change
        the `Host` header. Only for `https://` URLs.""", since_format=since_format)


# --- [node] ---

NODE: Final = TableSchema()
NODE.add_field("name", NAME, lambda context: REQUIRED if context["in_cluster"] else "single", """
    Name of this node. Required with `[cluster]`, unless `--node` is given; otherwise the default is `"single"`. The data directory is
    permanently tied to this name.""")
DEFAULT_DATA_DIR: Final = "crowd-data"
NODE.add_field("data_dir", value_types.OUTPUT_PATH, DEFAULT_DATA_DIR, """
    Data directory, which holds the log, checkpoints and [admin token](admin-api.md#admin-token). Only one process can
    use it at a time. A single node that starts with an empty directory issues new message IDs.""", "directory")
INITIAL_STATE: Final = NODE.add_option("initial_state", enum_type("new", "existing"), "new", """
    Whether a node that starts without data may form a new cluster. Set `"existing"` on every node once the cluster has run, and reload.
    Otherwise a changed `data_dir` or a missing volume starts an empty cluster, if it affects all nodes.
    With `"existing"`, a single node refuses to start without its data, and a member waits until it can copy the data from its cluster.""")
NODE.add_field("listen", value_types.LISTENERS, ["tcp:2104"], """
    Addresses on which the node listens for producers.

    | Example | Meaning |
    |---|---|
    | `":2104"` | plain HTTP on all IPv4 interfaces; the same as the endpoint string `"tcp:2104"` |
    | `"127.0.0.1:2104"` | plain HTTP on loopback |
    | `"[::]:2104"` | IPv6 and IPv4 on one port |
    | `"tls:0.0.0.0:2443"` | TLS, configured in [`node.tls`](#nodetls) |
    | `"haproxy:0.0.0.0:2110"` | behind a [load balancer](../operate/load-balancers.md) that terminates TLS |
    | `"haproxy:tls:0.0.0.0:2443"` | behind a load balancer with TLS passthrough |
    | `"unix:/run/crowd/http:mode=660"` | a UNIX socket |

    With `haproxy:`, every connection must start with a PROXY protocol header (version 1 or 2). A health check may send `LOCAL` or
    nothing. A stale UNIX socket is replaced. Twisted's `ssl:` endpoints work, but never reload their files.""", "http")
NODE.add_field("allowed_hosts", value_types.HOSTS, [], """
    Allowed `Host` names, also for load balancer health checks; `[]` allows any. Requests with another `Host`
    get 421, which protects against DNS rebinding.""", "hosts")
NODE.add_field("peer", value_types.PEER_ENDPOINT, None, """
    Address on which the node listens for other members. Requires `[cluster]`. Defaults to this node's port in `cluster.peers`, on all interfaces.""")
NODE.add_field("admin", value_types.ENDPOINT, "tcp:2106:interface=127.0.0.1", """
    Address of the [admin API](admin-api.md). Keep it on loopback or a private network.""")
NODE.add_field("admin_token", value_types.LOCAL_SECRET, None, """
    [Admin token](admin-api.md#admin-token) for the whole cluster, which the node accepts in addition to its own: 32 to 256
    letters, digits or characters of `-._~+/=`. A relative path is resolved against the configuration file's directory.
    `crowd init --single-file` sets this option.""")
NODE.add_field("trusted_proxies", policy_types.TRUSTED_PROXIES, [], """
    Networks of reverse proxies that are trusted to report a producer's address, host and scheme. `"unix"` trusts all
    UNIX socket clients. Do not list a network from which producers connect directly: they could spoof any address.

    - **The producer's address** is the last untrusted address in the `client_ip_header` header. This address is used
      for `route.rate`, and is the last entry of the `X-Forwarded-For` header that your service receives.
    - **A proxy that terminates TLS** must be listed here, or your service sees the scheme `http`. The proxy must set
      or remove every [header that only trusted proxies may send](http-api.md#removed-headers).""")
NODE.add_field("client_ip_header", enum_type("X-Forwarded-For", "Forwarded"), "X-Forwarded-For", """
    Header in which trusted proxies report the client's address. crowd ignores the
    other header, because a client could forge it.""", "proxy_field")
NODE.add_field("balancers", value_types.NETWORKS, [], """
    Networks that may connect to `haproxy:` listeners. Connections from other networks are silently closed. `haproxy:unix:` needs this
    option too, although the socket's mode controls access.""")

_LISTENER_TLS: Final = NODE.add_table("tls", dict, """
    TLS settings (versions 1.2 and 1.3) for the `tls:` listeners in `node.listen`.
    [SIGHUP](../operate/certificates.md#rotate-certificates-and-tokens) reloads certificates and keys.
    Only ciphers with forward secrecy are used.""", is_optional=True)
_LISTENER_TLS.add_field("certificate", LOCAL_PATH, REQUIRED, """
    Server certificate (PEM), followed by any intermediate certificates.""")
_LISTENER_TLS.add_field("private_key", LOCAL_PATH, REQUIRED, """
    Private key (PEM, unencrypted) of the server certificate.""")
_LISTENER_TLS.add_field("client_ca_file", LOCAL_PATH, None, """
    CA bundle (PEM) that verifies producers' client certificates (mTLS). If unset, no client certificate is requested.
    Revocation lists are not supported: to revoke certificates, replace the CA and reload, which closes their connections.""", "client_authority")
_LISTENER_TLS.add_field("client_certificate", enum_type("require", "ask"), "require", """
    Whether a client certificate is mandatory or optional when `client_ca_file` is set. An invalid or expired certificate is
    always rejected at the handshake. If it expires later, its connection closes after the requests in progress, or after one more within 3 s.
    An open stream continues, as it does when a token expires.""")

NODE.add_field("workers", value_types.WORKERS, 0, """
    Number of worker processes that serve producers. With `0`, the main process serves them. Workers
    [increase throughput](../internals/speed.md#more-cores) only with three or more cores.

    Workers serve TCP and UNIX listeners. They share `limits.in_flight`, `limits.max_reads` and the 20,000 connections. With
    workers, the configuration is limited to 19 MiB.""")
LOG_LEVEL: Final = NODE.add_option("log_level", value_types.LOG_LEVEL, "info", """
    Minimum level of log messages. Changing it requires a restart.""")
NODE.add_field("access_log", value_types.LOG_OUTPUT, None, """
    File to which the node appends its [access log](../operate/logging.md#access-log), or `"stdout"`. By default there is no access log.""")
NODE.add_field("access_log_format", enum_type("json", "combined"), "json", """
    Format of the access log: JSON lines, or the combined format of Apache and nginx.""")
RETAIN: Final = NODE.add_option("retain", SIZE, None, """
    Maximum size of delivered messages that this node retains, regardless of their age. Retained messages can use up to
    twice this much disk space, in addition to `limits.backlog`. This option changes the default of
    [`limits.retention`](#limitsretention) to `"24 h"`. `crowd init` sets this option for nodes on its own machine, if the disk has room.""")

# --- [cluster] ---

CLUSTER: Final = TableSchema()
CLUSTER.add_field("name", NAME, REQUIRED, """
    Cluster name, which peers verify in each node's certificate.""")
CLUSTER.add_field("peers", value_types.PEERS, REQUIRED, """
    Name and peer address of every member, including this node:
    `{ a = "10.0.0.1:2105", b = "10.0.0.2:2105", c = "10.0.0.3:2105" }`.

    A new cluster bootstraps once all listed members are running with the same list. After that, change the membership with
    [`crowd member`](commands.md#crowd-member); configuration files need no update. If a member's address changes, update
    it here: this setting overrides the address stored in the cluster. A joining node lists itself and some members. Host names
    are resolved for each connection.""")
CLUSTER.add_field("certificate", LOCAL_PATH, REQUIRED, """
    This node's certificate (PEM), as generated by `crowd init`. [SIGHUP](../operate/certificates.md#rotate-certificates-and-tokens)
    reloads the certificate, the private key and the cluster CA.""")
CLUSTER.add_field("private_key", LOCAL_PATH, REQUIRED, """
    This node's private key (PEM, unencrypted). Other users must not have read access.""")
CLUSTER.add_field("ca_file", LOCAL_PATH, REQUIRED, """
    Cluster CA (PEM) that signed every member's certificate. Use this CA only for the cluster. If the file contains
    several CAs, all are trusted.""", "authority")

# --- [nodes.NAME]: also has the keys of [node] (`crowd.config.shared_file`) ---

MEMBER: Final = TableSchema()
MEMBER.add_field("peer_address", value_types.PEER_ADDRESS, REQUIRED, """
    Address at which the other members reach this node. The nodes' addresses replace
    [`cluster.peers`](#clusterpeers); if the file has that key, omit this one.""")

# --- [limits] ---

LIMITS: Final = TableSchema()
LIMITS.add_field("max_body_size", BODY, "1 MiB", """
    Maximum size of a request body. Larger requests get 413.""", "body_bytes")
LIMITS.add_field("in_flight", SIZE, "64 MiB", """
    Maximum total body size of the producer requests that this node is processing at once. Above this
    limit, [large bodies wait](http-api.md#slow-and-large-bodies) before crowd reads them. Must be at least `limits.max_body_size`.""",
    "in_flight_bytes")
LIMITS.add_field("backlog", SIZE, "20 GiB", """
    Maximum total size of pending messages across all consumers; delivered messages do not count. Above this limit, producers
    get [503](limits.md#backpressure). The on-disk log can grow
    [larger](../operate/sizing.md).""", "backlog_bytes")
LIMITS.add_field("backlog_messages", value_types.MESSAGE_COUNT, 50_000_000, """
    Maximum number of pending messages across all consumers.""")
LIMITS.add_field("retention", duration_us_type("0 s", "365 d"),
                 lambda context: "24 h" if context["has_retain"] else "0 s", """
    How long a message is [retained](limits.md#retention), counted from its acceptance, for
    `crowd find`, [`crowd replay`](../operate/replay.md) and `from = "earliest"`. Retained messages use disk space in
    addition to `limits.backlog`. The default is `"0 s"`, or `"24 h"` if [`node.retain`](#noderetain) is
    set.""", "retention_us")
# An election takes about a second, so under 100 ms every election would fail requests.
LIMITS.add_field("ack_timeout", duration_s_type("100 ms", "10 min"), "5 s", """
    How long crowd waits for a quorum to store a request before responding
    [503](limits.md#backpressure).""", "acknowledge_within_s")
LIMITS.add_field("max_reads", value_types.CONCURRENCY, 256, """
    Maximum number of proxied reads in flight from this node to one upstream. Further reads get 503. Each read uses
    one upstream connection and under 1 MiB of memory.""", "reads")
LIMITS.add_field("idle_timeout", duration_s_type("10 s", "24 h"), "75 s", """
    Idle timeout of producer connections. Set it above your load balancer's idle timeout, so the balancer closes
    connections first.""", "idle_s")
DELIVERY_MEMORY: Final = LIMITS.add_option("delivery_memory", SIZE, "64 MiB", """
    Maximum total size of in-flight deliveries to all consumers. Further deliveries wait. Each
    consumer can always have one request in flight.""")
# The two maxima leave at least 5,000 of a node's 20,000 connections to stored routes.
PASS_THROUGH: Final = LIMITS.add_option("max_proxy_requests", integer_type(1, 5_000), 1_024, """
    Maximum number of requests in flight on this node's [pass-through routes](reverse-proxy.md#limits).
    Further requests get 503. WebSockets and event streams count against `limits.max_streams` instead.""")
STREAMS: Final = LIMITS.add_option("max_streams", integer_type(1, 10_000), 1_024, """
    Maximum number of open WebSockets and event streams on this node's
    [pass-through routes](reverse-proxy.md#limits). Further requests get 503.""")
PROXY_BUFFER_DISK: Final = LIMITS.add_option("proxy_buffer_disk", SIZE, "2 GiB", """
    Maximum total size of the temporary files in which this node [buffers proxied bodies](../receive/reverse-proxy.md#buffering).
    It is divided among the workers, and one body can use half of a share. Beyond that, bodies are streamed.""")

IDEMPOTENCY_LIMITS: Final = TableSchema()
"""The keys of ``[limits]`` that are replicated."""
# Under a second, a producer has no time to retry. Over a month, the key count is the real limit.
IDEMPOTENCY_LIMITS.add_field("idempotency_window", duration_us_type("1 s", "30 d"), "24 h", """
    How long an [`Idempotency-Key`](../receive/deduplication.md#deduplication-with-idempotency-keys) is remembered for deduplication. This option
    and `idempotency_keys` are cluster-wide: editing either in one node's file sets both. A key may last up to a sixteenth longer.""", "window_us")
IDEMPOTENCY_LIMITS.add_field("idempotency_keys", value_types.IDEMPOTENCY_KEY_COUNT, 500_000, """
    Maximum number of remembered idempotency keys. Each key uses about 50 bytes of memory on every node. Above the limit,
    [the oldest keys expire early](limits.md#retention). `0` disables deduplication, making
    `Idempotency-Key` an ordinary header. A producer that uses less than 1/32 of the limit loses no keys early.""", "count_max")

# --- [notify]: modelled as a consumer, but never replicated ---

NOTIFY: Final = TableSchema()
NOTIFY.add_field("url", value_types.WEBHOOK_URL_OR_SECRET, REQUIRED, """
    URL of the webhook, including path and query. Logs show only the host. If the URL contains a token, use a secret
    reference, which the node reads at startup.""")
OutboundAuthConfigKeys(NOTIFY)
_add_signing_secrets(NOTIFY, "secrets")
_add_tls_and_egress_keys(NOTIFY)

# --- [[route]]: the replicated definition ---

ROUTE: Final = TableSchema()
ROUTE.add_field("path", value_types.ROUTE_PATTERN, REQUIRED, """
    Path pattern, such as `"/shops/<shop>/leads"`, or `"/<path:rest>"` to match every path. Must be unique, and not under `/.crowd`.""")
ROUTE.add_field("store", FLAG, True, """
    Whether requests are stored. With `false`, the route is a [reverse proxy](../receive/reverse-proxy.md) to `upstream`
    for all methods, unless restricted by `methods` or `reads`.""")
ROUTE.add_field("methods", value_types.METHODS,
                lambda context: METHODS_DEFAULT if context["store"] else [policy.ANY_METHOD], """
    HTTP methods that are stored as messages, by default `["POST", "PUT", "PATCH", "DELETE"]`. For a read-only route,
    use `[]` with `reads = "proxy"`. Add `"GET"` for a [tracking pixel](../receive/browsers.md#tracking-pixels-and-beacons).""")
ROUTE.add_field("reads", enum_type("proxy", "refuse", if_invalid="refuse"),
                lambda context: "refuse" if context["store"] else "proxy", """
    How GET, HEAD and OPTIONS are handled: `"proxy"` [forwards them](../receive/reverse-proxy.md#proxy-reads) to
    `upstream`, and `"refuse"` responds with 405. The default is `"refuse"`, or `"proxy"` with `store = false`.""")
ROUTE.add_field("upstream", value_types.URL_OR_URLS, None, """
    URL to which reads and pass-through requests are forwarded. This URL's path is prepended to each request's path. If crowd
    authenticates to the upstream, every client gets crowd's permissions, and 502 while the secret is unreadable. An array lists
    [several instances](../receive/reverse-proxy.md#several-instances).""")
ROUTE.add_field("timeout", value_types.TIMEOUT, "60 s", """
    How long to wait for the upstream's response headers, and for each chunk of the body. Idle WebSockets also close
    after this time.""", "timeout_us")
REQUEST_BUFFERING: Final = ROUTE.add_option("request_buffering", FLAG, None, """
    Whether a pass-through request's body is [received in full](../receive/reverse-proxy.md#buffering) before the request is
    forwarded. If not set, it is, except for slow chunked bodies and with `Expect: 100-continue`.""", since_format=4)
RESPONSE_BUFFERING: Final = ROUTE.add_option("response_buffering", FLAG, True, """
    Whether a proxied response is [read as fast as the upstream sends it](../receive/reverse-proxy.md#buffering).""", since_format=4)
KEEPALIVE: Final = ROUTE.add_option("keepalive", FLAG, None, """
    Whether pass-through writes [reuse a recently used connection](reverse-proxy.md#connection-reuse). They are never repeated.
    If not set, they do for an `https://` upstream, and not for `http://`. Reads always reuse connections.""", since_format=5)
_KEEP_HOST: Final = """
    Whether to send the request's original `Host` header instead of the URL's, for example to a multi-tenant API. The
    URL's host is still used for DNS and certificate verification. Cannot be combined with `batch`."""
UPSTREAM_KEEP_HOST: Final = ROUTE.add_option("keep_host", FLAG, False, _KEEP_HOST, since_format=2)
UPSTREAM_LOGIN: Final = OutboundAuthConfigKeys(ROUTE, "upstream_", since_format=2)
"""Credentials sent to a route's upstream; prefixed, unlike those that authenticate producers."""
_add_tls_and_egress_keys(ROUTE)
UPSTREAM_TLS_SERVER_NAME: Final = _add_tls_server_name(ROUTE, since_format=4)
ORIGINS: Final = ROUTE.add_key_not_settable_in_file("origins", value_types.ORIGINS, since_format=4)
"""The stored form of several upstream URLs (`crowd.config.codec`)."""

# --- [[route]]: the node-local admission policy (`crowd.config.policy.AdmissionPolicy`) ---

ADMISSION: Final = TableSchema()
ADMISSION.add_field("response_from", enum_type("crowd", "upstream"), "crowd", """
    Which response producers get: crowd's 200 once the message is stored, or
    [your API's response](../receive/api-responses.md#for-all-clients). Your API is the route's first `[[consumer]]`, which
    cannot use `batch` or a CloudEvents `format`. A consumer whose `url` is the route's `upstream` must come first.""", "answer")
ADMISSION.add_field("wait", policy_types.WAIT, lambda context: "10 s" if context["response_from"] == "upstream" else "0 s", """
    How long producers may [wait for your API's response](../receive/api-responses.md#on-request-with-prefer-wait), rounded up to
    whole seconds. The default is `"0 s"`, or `"10 s"` with `response_from = "upstream"`.""", "wait_s",
    type_for=lambda context: policy_types.UPSTREAM_WAIT if context["response_from"] == "upstream" else policy_types.WAIT)
ADMISSION.add_field("require", enum_type("all", "any"), "all", """
    Whether a producer must pass all of the route's authentication methods (API key, signature, client certificate, JWT)
    or any one of them. A JWT that is present must always be valid.""")
ADMISSION.add_field("allow_from", policy_types.CLIENT_NETWORKS, None, """
    [Client networks](../receive/authentication.md#restrict-client-addresses) that may use the route, for reads too. Other clients get 403.
    If not set, every client may.

    Behind a trusted proxy, a malformed forwarding header gets 403; without the header, the proxy is the client. On a route that stores
    requests, `cors` responds to preflights from any address. Rejected reads, and rejections on a path that starts with a variable, raise no alert.""")
USES_ALLOW_FROM: Final = ROUTE.add_key_not_settable_in_file("allow_from", FLAG, since_format=4)
"""A replicated mark: an older member would accept requests from every address."""

_API_KEY: Final = ADMISSION.add_table("key", policy.ApiKeyPolicy, """
    One `[[route.key]]` table for each [producer with an API key](../receive/authentication.md#api-keys), at most 1,000.""",
    "keys", is_array=True)
_API_KEY.add_field("name", NAME, REQUIRED, """
    Name of the producer. Idempotency keys are scoped to this name.""")
_API_KEY.add_field("sha256", policy_types.API_KEY_HASHES, REQUIRED, """
    [API key hashes](commands.md#crowd-key-name) of this producer. To rotate a key, list both the old and new
    hashes.""")
ADMISSION.add_field("key_from", policy_types.API_KEY_SOURCES, ["bearer"], """
    Where producers may send their API key. `"bearer"` is `Authorization: Bearer KEY`. With `"basic"`, the user is the
    producer's name and the password is the key, or the user is the key and the password is empty. crowd removes a key from a header or the query, but
    [a key in the body is stored and delivered](../receive/authentication.md#keys-in-the-query-or-the-body).

    At most 4 locations are allowed. Of those in the query and the body, the first that has a value is used. Pass-through routes allow only headers.""")

_SIGNATURE: Final = ADMISSION.add_table("signature", dict, """
    Requires a valid [webhook signature](../receive/webhooks.md#receive-webhooks) on every request.""",
    is_optional=True)
_SIGNATURE.add_field("type", enum_type(*policy.SIGNATURE_SCHEMES, "hmac"), REQUIRED, """
    Signature scheme: a [provider's preset](../receive/webhooks.md#receive-webhooks), or `"hmac"` for a custom
    scheme defined by the keys below. See [the details of each scheme](signature-schemes.md).""", "form")
_SIGNATURE.add_field("name", NAME, lambda context: context["type"], """
    Name of the producer that signs the requests. Defaults to the value of `signature.type`.""")
_SIGNATURE.add_field("secrets", value_types.SIGNATURE_SECRETS, REQUIRED, """
    References to the signing secrets, stored exactly as the provider displays them. Any listed secret is accepted.
    Changed secret files are reloaded within a minute, or immediately on SIGHUP. An unreadable secret prevents the
    node from starting; on a running node, requests get 503. `crowd check`, a start and a reload report a secret under 12 bytes.""")
# A lower limit would reject slight clock skew, and a higher one would allow late replay attacks.
_SIGNATURE.add_field("tolerance", duration_s_type("1 s", "24 h"), "5 min", """
    Maximum difference between a signature's timestamp and the node's clock.""", "tolerance_s")
_SIGNATURE.add_field("header", policy_types.HEADER_NAME, lambda context: REQUIRED if _is_custom_signature_scheme(context) else None, """
    Header that contains the signature. Required with `"hmac"`. Overrides a preset's header
    name, for example with `"Acme-Signature"`.""")
_SIGNATURE.add_field("prefix", policy_types.SIGNATURE_PREFIX, "", """
    For `"hmac"`: text that precedes the signature, such as `"sha256="`. It is case-sensitive with `"base64"`.""", only_if=_is_custom_signature_scheme)
_SIGNATURE.add_field("encoding", enum_type("hex", "base64"), "hex", """
    For `"hmac"`: encoding of the signature.""", only_if=_is_custom_signature_scheme)
_SIGNATURE.add_field("hash", enum_type("sha256", "sha512", "sha1"), "sha256", """
    For `"hmac"`: hash function.""", only_if=_is_custom_signature_scheme)
_SIGNATURE.add_field("content", policy_types.SIGNATURE_TEMPLATE, "{body}", """
    For `"hmac"`: [template](signature-schemes.md) of the signed data, such as
    `"{timestamp}.{body}"`.""", only_if=_is_custom_signature_scheme)
_SIGNATURE.add_field("timestamp", policy_types.TIMESTAMP_SOURCE, None, """
    Header that contains the timestamp. Required with `"hmac"` if `content` includes a timestamp; there, `"t="` reads it from
    a signature header such as `t=TIME,v1=HEX`. Overrides a preset's header name.""",
    only_if=lambda context: _is_custom_signature_scheme(context) or policy.SIGNATURE_SCHEMES[context["type"]].has_timestamp_header,
    type_for=lambda context: policy_types.TIMESTAMP_SOURCE if _is_custom_signature_scheme(context) else policy_types.HEADER_NAME)
_SIGNATURE.add_field("base_url", value_types.URL, None, """
    Public URL at which the provider reaches crowd, without the route's path, such as `"https://hooks.example"`. Include any
    path prefix that a proxy removes. Required if the scheme signs the URL, as HubSpot, Square and Twilio do.""")
_SIGNATURE.add_field("id", policy_types.HEADER_NAME, None, """
    Header that contains the webhook ID. Overrides a preset's header name.""",
    only_if=lambda context: not _is_custom_signature_scheme(context) and policy.SIGNATURE_SCHEMES[context["type"]].id)

_CLIENT_CERTIFICATE: Final = ADMISSION.add_table("certificate", policy.CertificatePolicy, """
    One `[[route.certificate]]` table for each [producer with a client certificate](../receive/authentication.md#client-certificates-mtls).""",
    "certificates", is_array=True)
_CLIENT_CERTIFICATE.add_field("name", NAME, REQUIRED, """
    Name of the producer that presents the certificate.""")
_CLIENT_CERTIFICATE.add_field("names", policy_types.CERTIFICATE_NAMES, REQUIRED, """
    Accepted names; the certificate must match at least one. `cn` matches the subject's common name, and the other prefixes
    match subject alternative names. Names must be unique, and are case-sensitive except for `dns`.""")

_JWT: Final = ADMISSION.add_table("jwt", policy.JwtPolicy, """
    Requires a [JSON Web Token](../receive/authentication.md#json-web-tokens-jwt) in `Authorization: Bearer`, and tells consumers its issuer and
    subject. `jwt.tls` and `jwt.egress` apply to fetching the signing keys.

    `iat` and `typ` are not checked. Any token that the route accepts may query a message's status.""",
    is_optional=True)
_JWT.add_field("issuer", policy_types.ISSUER, REQUIRED, """
    The `iss` claim that tokens must have. It must match exactly, including any final slash.""")
_JWT.add_field("audience", policy_types.AUDIENCES, None, """
    Accepted values of the `aud` claim. Use your API's identifier: with a client ID, ID tokens would be accepted too.

    Required, unless `allowed_clients` is set. If not set, tokens must have no `aud`, which excludes ID tokens and those for other APIs.""")
_JWT.add_field("allowed_clients", jwt_types.CLIENTS, None, """
    Clients whose tokens are accepted; others get 401. A token's client is the first of its claims `client_id`, `azp`, `cid` and `appid`.
    If not set, every client's tokens are accepted.""")
_JWT.add_field("scopes", jwt_types.REQUIRED_SCOPES, None, """
    [Scopes](../receive/authentication.md#require-scopes-and-claims) that a token must all have, or it gets 403. They are read from the claim `scope`, or else `scp`,
    which is an array or a space-separated string.""")
_JWT.add_field("claims", jwt_types.REQUIRED_CLAIMS, None, """
    [Claims](../receive/authentication.md#require-scopes-and-claims) that a token must all have, or it gets 403. Each must equal one of the given values in type and
    case, or be an array that contains one. A name that starts with `/` is a JSON Pointer, such as `"/realm_access/roles"`.""")
_JWT.add_field("claim_to_headers", jwt_types.CLAIM_HEADERS, None, """
    Claims to [pass to consumers](../receive/authentication.md#pass-claims-to-consumers), named as in `claims`, and the header for each.""")
_JWT.add_field("jwks_url", value_types.WEBHOOK_URL, None, """
    URL of the issuer's JSON Web Key Set. If not set, it is read from `/.well-known/openid-configuration` under `issuer`.

    A key set has at most 100 keys, and RSA keys under 2,048 bits are skipped. For a token without `kid`, four keys are tried. A fetched
    set replaces the cached one even if it has no usable key. At most 1,000 requests wait for a fetch.""")
_JWT.add_field("leeway", duration_s_type("0 s", "5 min"), "5 s", """
    Clock skew that is tolerated for the `exp` and `nbf` claims, in whole seconds.""", "leeway_s")
_JWT.add_field("forward_token", FLAG, False, """
    Whether to keep the `Authorization` header. The token is then stored in the log and in backups, and may have expired when
    it is delivered.""")
_add_tls_and_egress_keys(_JWT)
USES_JWT: Final = ROUTE.add_key_not_settable_in_file("jwt", FLAG, since_format=4)
"""A replicated mark: an older member would accept requests without a valid token."""
CLAIMS_SINCE: Final = 5
USES_CLAIMS: Final = {
    name: ROUTE.add_key_not_settable_in_file(f"jwt.{name}", FLAG, since_format=CLAIMS_SINCE)
    for name in ("allowed_clients", "scopes", "claims", "claim_to_headers")
}
"""Replicated marks: an older member would accept any valid token, and an older leader would deliver a
posted CloudEvent's own ``crowdclaim*`` attributes."""

_CORS: Final = ADMISSION.add_table("cors", policy.CorsPolicy, """
    Enables CORS, so that [web pages on other origins can send requests](../receive/browsers.md#browsers-and-cors).""",
    is_optional=True)
_CORS.add_field("origins", policy_types.CORS_ORIGINS, REQUIRED, """
    Allowed values of the `Origin` header. `*.` before a domain matches its subdomains at any depth, `["*"]` matches
    every origin, and `"null"` matches pages without an origin, such as local files. Same-host requests are always allowed.

    Write origins in lowercase, without the default port. An HTTP page that posts to its own host over HTTPS must be listed.""")
_CORS.add_field("headers", policy_types.CORS_HEADERS, ["Content-Type", "Idempotency-Key"], """
    Request headers that a page may set; `["*"]` allows all. If the route requires an API key, list the header that carries the key.
    With `jwt`, `Authorization` is always allowed.""")
_CORS.add_field("expose", policy_types.CORS_HEADERS, ["Crowd-Message-Id", "Retry-After"], """
    Response headers that scripts on other origins may read (`Access-Control-Expose-Headers`). `Crowd-State` is exposed together
    with `Crowd-Message-Id`.""")
_CORS.add_field("credentials", FLAG, False, """
    Whether a page may send cookies, or a `Blob` with `sendBeacon`. Cannot be combined with `"*"` in `origins` or `expose`.""")
_CORS.add_field("max_age", policy_types.CORS_MAX_AGE, "10 min", """
    How long a browser may cache the preflight response.""", "max_age_s")

_CONTENT: Final = ADMISSION.add_table("content", dict, """
    Enables [request validation](../receive/validation.md#validation-and-rate-limits) before a message is stored.
    A GET or DELETE without a body passes.""", is_optional=True)
_CONTENT.add_field("schema", LOCAL_PATH, None, """
    JSON Schema file (drafts 4 to 2020-12). Bodies that do not match get 422. SIGHUP reloads the file. Requires
    `pip install 'jsonschema-rs==0.61.*'`.

    The file has at most 1 MiB, and no external references or lookaround in patterns. `format` is checked only in drafts 4 to 7.""")
_CONTENT.add_field("types", policy_types.MEDIA_TYPES, [], """
    Accepted `Content-Type` values; `[]` accepts any. Other types get 415. Parameters such as `charset` are ignored.""")
_CONTENT.add_field("json", FLAG, lambda context: context["schema"] is not None, """
    Whether the body must be valid JSON. The default is `false`, or `true` if `schema` is set. NaN, Infinity, lone surrogates
    and numbers that overflow a double are invalid.""")
_CONTENT.add_field("depth", integer_type(1, policy_types.DEPTH_MAX), 64, """
    Maximum nesting depth of a JSON body.""")
_CONTENT.add_field("unique", FLAG, True, """
    Whether to reject JSON objects with duplicate keys, which different parsers interpret differently.""")
_CONTENT.add_field("max_body_size", BODY, "16 MiB", """
    Maximum body size on this route. `limits.max_body_size` also applies.""", "body_bytes_max")
_CONTENT.add_field("max_decoded_size", BODY, "1 MiB", """
    Maximum size of a gzip or deflate body once [decompressed for validation](http-api.md#body-validation). Larger
    requests get 413.""", "decoded_bytes_max")
_CONTENT.add_field("max_header_size", size_bytes_type("256 B", "32 KiB"), "32 KiB", """
    Maximum total size of a request's headers on this route.""", "head_bytes_max")
_CONTENT.add_field("max_headers", integer_type(4, 128), 128, """
    Maximum number of request headers on this route.""", "fields_max")

ADMISSION.add_field("bulk", policy_types.BULK, False, """
    Whether one request may contain [multiple messages](../receive/bulk-requests.md#bulk-requests). A selector, such as
    `"json:/batch"`, splits [an array inside an object](../receive/bulk-requests.md#split-an-array-inside-an-object).
    `"ndjson"` splits lines whatever the `Content-Type`. Nodes without
    this setting store the whole body as one message.""", "many")
ADMISSION.add_field("idempotency", policy_types.IDEMPOTENCY_SOURCE, "header", """
    Source of the deduplication key. `"header"` uses `Idempotency-Key`. `"event"` falls back to a
    [CloudEvent's `source` and `id`](../receive/bulk-requests.md#deduplicate-cloudevents) if that header is absent. A selector, such as
    `"json:/id"`, uses [the provider's own ID](../receive/webhooks.md#deduplicate-by-the-providers-id).
    `1` and `"1"` are the same ID.""")
PROVIDER_ID: Final = ROUTE.add_key_not_settable_in_file("idempotency", policy_types.IDEMPOTENCY_SOURCE, since_format=3)
"""A replicated copy of the ``idempotency`` selectors: an older member would store duplicates."""
ADMISSION.add_field("keep_idempotency_keys", policy_types.PRODUCER_NAMES, None, """
    Producers whose `Idempotency-Key` reaches your API unchanged. Those of all other authenticated producers, and of a JWT's users, are
    [replaced](../deliver/http-consumers.md#idempotency-keys-of-several-clients); `[]` replaces all. If not set, keys are replaced while several producers reach the same API.""")
COMPARE_USERS: Final = ADMISSION.add_option("compare_users", FLAG, True, """
    Whether a request that repeats an `Idempotency-Key` gets 422 if it [may come from another user](http-api.md#duplicates-from-another-user).
    It also keeps apart the [provider IDs](http-api.md#provider-ids) of a producer's credentials, and the keys of [crowd's own deliveries](http-api.md#chains).
    Set it to `false` only if no two users choose the same key or ID. Duplicates that wait for your API are always compared.""")
ALLOW_LOOPS: Final = ADMISSION.add_option("allow_loops", FLAG, False, """
    Whether the route accepts a message that crowd has delivered from it or for one of its consumers, and that [returns](http-api.md#loops). Otherwise that gets 508. It also turns off the route's rules for [chains](http-api.md#chains).
    Set it if two clusters forward to each other, if a consumer forwards to one of its own routes, or if your API calls crowd with the headers that it received.""")
SCRIPT_NAMES: Final = ADMISSION.add_option("script_names", policy_types.SCRIPT_NAMES, None, """
    Exact values of the header [`SCRIPT_NAME`](http-api.md#apis-under-a-prefix) that a trusted proxy may send on this route. Others get 400.
    `"*"` forwards any value unchecked. If not set, it is `[]` where another route has a guard that this one lacks, and otherwise `"*"`.""")
THANKS: Final = ADMISSION.add_option("redirect", value_types.PAGE, None, """
    Page to which browsers are redirected (303) after [a form submission](../receive/browsers.md#browsers-and-cors) is stored.
    Other clients get the usual response. If you give only a path, it must be proxied by a route with `reads`,
    because crowd serves no pages.

    A browser is recognized by `Sec-Fetch-Mode: navigate` or, without that header, by XHTML in `Accept`. `response_from = "upstream"` takes
    precedence. Both rules also apply to `error_redirect`.""", stored_as="thanks")
SORRY: Final = ADMISSION.add_option("error_redirect", value_types.PAGE, None, """
    Error page to which browsers are redirected if [a form submission](../receive/browsers.md#browsers-and-cors) is not
    stored.""", stored_as="sorry")

_REPLY: Final = ADMISSION.add_table("response", dict, """
    Replaces `200 {"status": "OK"}` with [a custom response](../receive/sending-messages.md#custom-responses), which is also sent only
    after the message is stored.""", "reply", is_optional=True)
_REPLY.add_field("status", integer_type(200, 299), 200, """
    Status code of the response.""")
_REPLY.add_field("headers", policy_types.REPLY_HEADERS, {}, """
    Response headers. The default `Content-Type` is XML for a body that starts with `<`, JSON for `{`, and otherwise plain
    text, or `application/octet-stream` for a file.""")
_REPLY.add_field("body", policy_types.REPLY_BODY, None, """
    Response body, at most 64 KiB. Without `body` or `file`, the body is empty.""")
_REPLY.add_field("file", LOCAL_PATH, None, """
    File that contains the response body, instead of `body`. SIGHUP reloads the file.""")

_HANDSHAKE: Final = ADMISSION.add_table("handshake", policy.WebhookHandshakePolicy, """
    Responds to a webhook provider's [verification handshake](../receive/webhooks.md#verification-handshakes).

    A challenge has at most 1,024 bytes. LinkedIn's must be a UUID, and a body that is only a UUID is rejected, so that the response cannot serve
    as a signature. Microsoft Graph's request must have no body. `"slack"` also responds to `ssl_check`.""", is_optional=True)
_HANDSHAKE.add_field("type", enum_type("get", "meta", "linkedin", "slack", "microsoft-graph", "ebay", "cloudevents"), REQUIRED, """
    The provider, `"cloudevents"` for the OPTIONS request of CloudEvents webhooks, or `"get"` for a plain 200 to GET and HEAD.""", "form")
_HANDSHAKE.add_field("secret", SECRET, REQUIRED, """
    Only for Meta's verify token, LinkedIn's client secret or eBay's verification token: a reference to it.""",
    only_if=lambda context: context["type"] in {"meta", "linkedin", "ebay"})
_HANDSHAKE.add_field("url", policy_types.REGISTERED_URL, REQUIRED, """
    Only for `"ebay"`: the route's URL, exactly as registered with eBay.""", only_if=lambda context: context["type"] == "ebay")

_RATE_LIMIT: Final = ADMISSION.add_table("rate", policy.RateLimitPolicy, """
    Enables a [rate limit](../receive/validation.md#validation-and-rate-limits) per producer. Excess requests get 429. Each node and
    worker process enforces the limit separately, and starts again when the routes change. `rate = "10/s"` is short for `rate.limit = "10/s"`.""", is_optional=True)
_RATE_LIMIT.add_field("limit", value_types.RATE_PER_S, REQUIRED, """
    Average request rate allowed per producer.""", "per_s")
_RATE_LIMIT.add_field("burst", integer_type(1, 100_000), lambda context: min(100_000, max(1, int(context["limit"]))), """
    Number of requests that a producer may send at once after an idle period. Defaults to one second's worth of
    `rate.limit`.""")
_RATE_LIMIT.add_field("by", enum_type("credential", "address", if_invalid="address"),
    lambda context: "credential" if any(context[each] for each in ("key", "signature", "certificate", "jwt")) else "address", """
    How producers are identified: by the name of their API key, signature or certificate, or a JWT's subject; or by IP address. The
    default is `"credential"` if the route requires authentication, and `"address"` otherwise.

    Addresses are counted before authentication, and IPv6 addresses by their /64 network. The latest 10,000 producers are tracked.""")

# --- [[consumer]]: read into `crowd.config.settings.ConsumerSettings` ---

CONSUMER: Final = TableSchema()
CONSUMER.add_field("name", value_types.CONSUMER_NAME, REQUIRED, """
    Unique name of the consumer. Unlike other names, it may contain `_`.""")
CONSUMER.add_field("url", value_types.URL_OR_URLS, REQUIRED, """
    Destination: an HTTP service, or [a queue or database table](../deliver/queues-and-tables.md#queues-and-tables). crowd appends each
    message's path and query. Do not put secrets in the URL; use [`headers`](#consumerheaders). An array lists
    [several instances](../receive/reverse-proxy.md#several-instances) of an HTTP service.""",
    "urls", type_for=lambda context: context["url_type"])
CONSUMER.add_field("path", value_types.REQUEST_PATH, None, """
    Fixed path for all deliveries, [replacing each message's path](../deliver/http-consumers.md#what-your-service-receives). The
    message's query string is appended unless `path` includes one.""")
CONSUMER.add_field("routes", value_types.ROUTE_PATTERNS, [], """
    Paths of the routes whose messages this consumer receives; `[]` means all routes.""")
CONSUMER.add_option("filter", value_types.FILTER, None, """
    [Filter](../deliver/filters.md#filter-messages): the consumer receives only messages that meet all of these conditions. With an
    array of tables, one table must match.""")
CONSUMER.add_option("exclude", value_types.FILTER, None, """
    [Filter](../deliver/filters.md#filter-messages): the consumer does not receive messages that meet all of these conditions, even
    if they match `filter`.""")
DEFAULT_CONCURRENCY: Final = 32
CONSUMER.add_field("concurrency", value_types.CONCURRENCY, DEFAULT_CONCURRENCY, """
    Maximum number of concurrent delivery requests to this consumer, apart from `burst_concurrency`.""")
CONSUMER.add_option("burst_concurrency", value_types.BURST_CONCURRENCY, 0, """
    Maximum number of [additional requests](../deliver/ordering.md#rate-limits-and-concurrency), beyond `concurrency`, for clients that
    wait for this consumer's response.""")
CONSUMER.add_field("rate", value_types.RATE, None, """
    Rate limit for delivery attempts, including retries. With `batch`, the limit counts messages, not requests, and a batch
    starts when its first message may. A burst of 100 ms is allowed.""")
CONSUMER.add_field("timeout", value_types.TIMEOUT, "15 s", """
    Timeout of one delivery attempt, from connecting to the end of the response.""", "timeout_us")
CONSUMER.add_field("order", value_types.ORDERING, "none", """
    [Ordering key](../deliver/ordering.md#ordering). Messages with the same key are delivered in order.""")
CONSUMER.add_field("from", value_types.START_POSITION, "latest", """
    [Starting point](../deliver/http-consumers.md#start-position-of-a-new-consumer) in the log for a new consumer. A position is inclusive, a time
    may include slightly earlier messages, and a value in the future means `"latest"`.""", "from_")
OutboundAuthConfigKeys(CONSUMER)
_add_oauth2_keys(CONSUMER)
CONSUMER.add_option("keep_host", FLAG, False, _KEEP_HOST)
CONSUMER.add_option("forward_headers", value_types.HEADER_NAMES, None, """
    Request headers that are [forwarded](../deliver/http-consumers.md#withhold-request-headers); others are withheld. By default, HTTP
    consumers receive all headers, and queues and tables only `Content-Type` and [a CloudEvent's attributes](destinations.md#cloudevents). HTTP consumers always receive the headers
    that describe the body, the route or a precondition. Wildcards are not supported.""")
CONSUMER.add_superseded_key("pass_headers", value_types.HEADER_NAMES, ["Content-Type"])
CONSUMER.add_option("transform", value_types.BODY_CONVERSION, "original", """
    [Body conversion](../deliver/filters.md#convert-the-body-to-json). `"json"` converts forms, compressed bodies and other character
    sets to plain JSON. A table builds a JSON object from the selected values.""")
CONSUMER.add_option("default_charset", value_types.CHARSET, None, """
    The [character set](selectors.md#character-sets) of a body or query that names none and is not valid UTF-8, such as a form from
    an ISO-8859-1 page. If not set, such text is unreadable.""")
CONSUMER.add_option("work_limit", duration_us_type("10 ms", "1 min"), None, """
    The [budget for reading one message's body](limits.md#work-per-message), as approximate CPU time; 100 ms if not set. A message beyond it
    becomes a dead letter. The leader does nothing else meanwhile, so above 300 ms one message can cause an election.""")
CONSUMER.add_option("key_format", enum_type("text", "json"), "text", """
    How a string that `order = "json:..."` selects becomes the [key in a queue or table](../deliver/queues-and-tables.md#queues-and-tables).
    `"json"` keeps its quotes and escapes.""")
CONSUMER.add_option("idempotent", FLAG, True, """
    Whether the consumer may receive a POST or PATCH twice. With `false`, a possibly processed request (a 500,
    502 or 504, a timeout, a connection lost after sending) becomes a dead letter and is not retried, and each such request
    gets a [new connection](reverse-proxy.md#connection-reuse). HTTP consumers only.""")

_RETRY: Final = CONSUMER.add_table("retry", settings.RetrySettings)
_RETRY.add_field("initial_interval", DELAY, "1 s", """
    Delay before the first retry, excluding jitter.""", "initial_interval_us")
_RETRY.add_field("multiplier", float_type(1, 1_000), 2.0, """
    Factor by which the retry delay grows with each attempt.""")
_RETRY.add_field("max_interval", DELAY, "5 min", """
    Maximum delay between retries. Must be at least `retry.initial_interval`.""", "max_interval_us")
CONSUMER.add_superseded_key("retry.max_elapsed_time", DELAY, "24 h")
CONSUMER.add_option("retry.max_duration", DELAY, None, """
    How long a message is retried, [excluding consumer outages](delivery-rules.md#when-retries-end). If it is not set, the
    limit is 24 hours, and applies only to a message that fails while others are delivered.""")
CONSUMER.add_superseded_key("retry.attempts", integer_type(0, 1_000_000, "a whole number, or 0 for no limit"), 0)
CONSUMER.add_option("retry.max_attempts", integer_type(1, 1_000_000), None, """
    Number of attempts after which a message becomes a dead letter; unlimited by default. Every response counts, except
    to probes of an open circuit breaker. A timeout counts only if other messages are being delivered, and a failure to
    connect never does. A failed batch is split until the message has failed alone.""")
_RETRY.add_field("jitter", float_type(0, 1), 1.0, """
    Fraction of each delay that is randomized. `1` (full jitter) waits between zero and the whole delay.""")
_RETRY.add_field("schedule", value_types.RETRY_SCHEDULE, [], """
    Explicit retry delays, used instead of exponential backoff (`retry.initial_interval`, `retry.multiplier` and `retry.max_interval`). The final
    attempt follows the last delay.
    `"patient"` is a preset of nine delays from 5 s to 24 h.""", "schedule_us")
_RETRY.add_field("max_retry_after", DELAY, "1 h", """
    Longest `Retry-After` delay that crowd honors.""", "max_retry_after_us")

CONSUMER.add_field("backlog", SIZE, "5 GiB", """
    Maximum total size of this consumer's pending messages.""", "backlog_bytes")
CONSUMER.add_field("backlog_messages", value_types.MESSAGE_COUNT, 20_000_000, """
    Maximum number of pending messages for this consumer.""")
CONSUMER.add_field("when_full", enum_type("refuse", "skip"), "refuse", """
    What happens when the backlog is full: `"refuse"` rejects new messages with
    [503](limits.md#backpressure) and `"skip"` skips them for this consumer.""")
CONSUMER.add_field("on_dead_letter", value_types.ON_DEAD_LETTER, "continue", """
    What happens to later messages with the same ordering key as a dead letter: `"continue"` delivers them, and `"block"`
    blocks them until the dead letter is replayed or purged.""")
CONSUMER.add_field("adaptive", FLAG, True, """
    Whether to reduce concurrency automatically [while the consumer is slow](../deliver/ordering.md#rate-limits-and-concurrency).""")

_STATUS_RULES: Final = CONSUMER.add_table("on_status", settings.StatusRules)
_STATUS_RULES.add_field("retry", STATUSES, [], """
    Response statuses that are retried until `retry.max_duration` has elapsed. See the
    [examples](../deliver/retries.md#override-the-meaning-of-a-status-code).""")
_STATUS_RULES.add_field("open_breaker", STATUSES, [], """
    Response statuses that open the circuit breaker immediately.""")
_STATUS_RULES.add_field("dead_letter", STATUSES, [], """
    Response statuses that move the message to the dead-letter queue immediately.""")
CONSUMER.add_option("on_status.success", STATUSES, [], """
    Response statuses that count as delivered, in addition to 2xx. In [Elasticsearch](message-formats.md#batches) responses, each item's
    status is checked. Listing 404 is risky: a 404 from an intermediate proxy would lose the message.""")
CONSUMER.add_option("on_redirect.success", value_types.SUCCESS_LOCATIONS, [], """
    [Locations](delivery-rules.md#consumer-redirects) to which a 302 or 303 counts as delivered. Any other then makes a dead letter, and a form or a write with a cookie that gets an HTML page with 200 is kept as unconfirmed,
    unless the list has `"none"`.
    If it has no other item, crowd [guesses](../deliver/retries.md#redirects).""")
CONSUMER.add_option("on_redirect.failure", value_types.LOCATION_PATTERNS, [], """
    Locations to which a 302 or 303 means that nothing was processed. The message is retried, unless a waiting client receives the redirect,
    which rejects the write for all consumers.""")

_BREAKER: Final = CONSUMER.add_table("breaker", settings.CircuitBreakerSettings)
CONSUMER.add_superseded_key("breaker.failures", integer_type(1, 10_000), 10)
CONSUMER.add_superseded_key("breaker.ratio", float_type(0, 2, " (above 1 disables it)"), 0.9)
CONSUMER.add_option("breaker.consecutive_failures", integer_type(1, 10_000), None, """
    Number of consecutive failed attempts that opens the [circuit breaker](../deliver/retries.md#retries-and-circuit-breaker). By
    default, it opens when ten different messages fail in a row.""")
FAILURE_RATIO_MIN: Final = 0.01
CONSUMER.add_option("breaker.failure_ratio", float_type(FAILURE_RATIO_MIN, 1), None, """
    Fraction of failures among the last 50 delivery attempts that opens the circuit breaker; not checked by default. It
    applies after `breaker.consecutive_failures` attempts, or ten.""")
_BREAKER.add_field("initial_interval", DELAY, "1 s", """
    Minimum interval between probes while the circuit breaker is open. The interval grows to a quarter of the outage's
    duration so far.""", "initial_interval_us")
_BREAKER.add_field("max_interval", DELAY, "1 min", """
    Maximum interval between probe requests while the circuit breaker is open. Must be at least `breaker.initial_interval`.""", "max_interval_us")

CONSUMER.add_field("format", enum_type("request", "cloudevents-binary", "cloudevents-structured"), "request", """
    Delivery format: the producer's original request, or [a CloudEvent that wraps its body](message-formats.md#cloudevents).""")

_BATCH: Final = CONSUMER.add_table("batch", settings.BatchSettings, """
    Enables batching: [each request carries multiple messages](../deliver/ordering.md#batching).""",
    is_optional=True)
_BATCH.add_field("format", value_types.BATCH_FORMAT,
                 lambda context: REQUIRED if context["is_http"] else "ndjson", """
    Format of the [request body](message-formats.md#batches). Required only for HTTP consumers.""")
_BATCH.add_field("count", integer_type(1, 10_000), lambda context: 500 if context["is_http"] else 100, """
    Maximum number of messages per batch. The default is `500`, or `100` for queues and tables.""")
_BATCH.add_field("bytes", BODY, "1 MiB", """
    Maximum total body size per batch. A larger message is sent alone. A message counts as at least a quarter of its size including headers.""")
_BATCH.add_field("linger", duration_us_type("0 s", "1 min"), "100 ms", """
    How long an incomplete batch waits for more messages.""", "linger_us")

CONSUMER.add_option("elasticsearch.action", enum_type("index", "create"), None, """
    [Bulk action](message-formats.md#elasticsearchs-bulk-format) for `batch.format = "elasticsearch"`. If it is not set, crowd sends
    `index`, and `create` once the target turns out to be a data stream.""")

CONSUMER.add_field("gzip", FLAG, False, """
    Whether to [compress request bodies](message-formats.md#gzip) with gzip.""")
_add_signing_secrets(CONSUMER, "signing_secrets")
_add_tls_and_egress_keys(CONSUMER, as_settings=True)
_add_tls_server_name(CONSUMER)

_DEAD_LETTERS: Final = CONSUMER.add_table("dead_letter", settings.DeadLetterSettings)
_DEAD_LETTERS.add_field("max_age", DELAY, "30 d", """
    How long dead letters are retained.""", "max_age_us")
_DEAD_LETTERS.add_field("max_bytes", SIZE, "1 GiB", """
    Maximum size of the dead-letter queue. When the queue is full, failed messages stay in the backlog.""")

# Only `crowd.config.replays` sets these.
CONSUMER.add_key_not_settable_in_file("replay.of", value_types.CONSUMER_NAME)
CONSUMER.add_key_not_settable_in_file("replay.through", value_types.POSITION)
CONSUMER.add_key_not_settable_in_file("replay.text", value_types.TEXT)
CONSUMER.add_key_not_settable_in_file("replay.filtered", FLAG)

# fmt: on
