"""Suggests a consumer URL for a connection string that was pasted from a provider's console.

Invariant: a suggestion contains only hosts, ports and the name of a database, virtual host or
queue. If a password's end is ambiguous, because it has unescaped delimiters, there is no suggestion.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

_TEXT_MAX: Final = 2_048
"""Maximum length of a connection string to convert. This limits the time spent on matching."""

_HOST: Final = r"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(?::[0-9]{1,5})?"
_HOSTS: Final = rf"{_HOST}(?:,{_HOST})*"
_URL: Final = re.compile(
    rf"(?:^|[\s='\"])(?P<scheme>[A-Za-z][\w+:]*)://(?P<login>[^/?#\s]*@)?(?P<hosts>{_HOSTS})"
    r"(?P<path>/[\w%.~-]*)?(?:\?(?P<query>[^\s'\"]*))?['\"]?\Z"
)
_BARE_HOSTS: Final = re.compile(rf"(?:bootstrap\.servers\s*=\s*)?({_HOSTS})\Z")
_KEYWORD: Final = re.compile(r"""([A-Za-z][A-Za-z_ ]*?)\s*=\s*('[^']*'|"[^"]*"|[^\s;]*)""")
_SQS_QUEUE: Final = re.compile(
    r"(?:(?i:https?)://(?:[\w-]+\.)?sqs(?:-fips)?\.|sqs://(?:sqs\.)?|arn:aws[\w-]*:sqs:)"
    r"([a-z]+(?:-[a-z]+)+-[0-9]+)"
    r"(?:\.(?:vpce\.)?amazonaws\.com(?:\.cn)?|\.api\.aws)?[/:]([0-9]{12})[/:]([\w-]+(?:\.fifo)?)/?\Z"
)
_EVENT_HUBS: Final = re.compile(r"(?:Endpoint=)?sb://([\w.-]+)")
_CLOUD_SQL: Final = re.compile(r"/cloudsql/|\A[a-z][\w-]*:[a-z]+-[a-z]+[0-9]+:[a-z][\w-]*\Z")
_HOSTED_POSTGRESQL: Final = re.compile(
    r"\.(?:(?:amazonaws|azure|aivencloud|ondigitalocean|render)\.com|supabase\.com?|neon\.tech)\b"
)
_KAFKA_SCHEMES: Final = {
    **dict.fromkeys(("kafka", "plaintext", "sasl_plaintext"), "kafka"),
    **dict.fromkeys(("kafka+ssl", "kafkas", "ssl", "sasl_ssl"), "kafka+ssl"),
}

_CREDENTIALS: Final = "the credentials in auth.user and auth.password"
_LOGIN: Final = f"with {_CREDENTIALS}"


class SuggestedURL(NamedTuple):
    """A consumer URL derived from a pasted connection string, with advice on related settings."""

    url: str
    advice: str = _LOGIN


def suggest_sqs_url(text: str) -> SuggestedURL | None:
    """Suggest an ``sqs://`` consumer URL for a queue's AWS URL or ARN; None for other text."""
    match = _SQS_QUEUE.match(text)
    if match is None:
        return None
    region, account, name = match.groups()
    advice = "which has the region, the account and the queue"
    if region.startswith("cn-") or "vpce" in text or "sqs-fips." in text:
        advice += ", with the host's https:// URL in sqs.endpoint"
    return SuggestedURL(f"sqs://{region}/{account}/{name}", advice)


def suggest_consumer_url(connection_string: str) -> SuggestedURL | None:
    """Suggest a consumer URL for a provider's connection string; None if it is not recognized."""
    connection_string = connection_string.strip()
    if len(connection_string) > _TEXT_MAX or not connection_string.isascii():
        return None
    if suggestion := suggest_sqs_url(connection_string) or _suggest_url_for_cloud_service(
        connection_string
    ):
        return suggestion
    connection_string = re.sub(
        r",\s*(?:[\w+]+://)?", ",", connection_string
    )  # some lists repeat the scheme
    if "://" in connection_string:
        return _suggest_url_from_other_url(connection_string)
    if match := _BARE_HOSTS.match(connection_string):
        return _suggest_url_from_hosts(match[1])
    return _suggest_url_from_libpq_keywords(connection_string)


def _suggest_url_for_cloud_service(text: str) -> SuggestedURL | None:
    """Recognize the connection strings of Azure Event Hubs, Google Cloud SQL and ActiveMQ."""
    if match := _EVENT_HUBS.match(text):
        advice = 'with auth.user = "$ConnectionString" and the connection string in auth.password'
        return SuggestedURL(f"kafka+ssl://{match[1]}:9093", advice)
    if _CLOUD_SQL.search(text):
        advice = f"with the server's CA in tls.ca_file, and {_CREDENTIALS}"
        return SuggestedURL("postgresql://IP-ADDRESS/DATABASE?sslmode=verify-ca", advice)
    if "amqp+ssl://" in text:
        advice = "of a RabbitMQ broker, because ActiveMQ does not support AMQP 0-9-1"
        return SuggestedURL("amqps://HOST:5671", advice)
    return None


def _suggest_url_from_other_url(text: str) -> SuggestedURL | None:
    match = _URL.search(text)
    if match is None or text.count("://") > 1:
        return None
    scheme, hosts, path = match["scheme"].lower(), match["hosts"], match["path"] or ""
    query = match["query"] or ""
    if "@" in query and not scheme.startswith("jdbc:"):  # JDBC has no credentials before the host
        return None
    if scheme.removeprefix("jdbc:").startswith("postgres"):
        settings = dict(pair.partition("=")[::2] for pair in query.lower().split("&"))
        return _suggest_postgresql_url(hosts, path[1:], settings)
    if scheme in {"amqp", "amqps"}:
        return SuggestedURL(f"{scheme}://{hosts}{path}")
    kafka_scheme = _KAFKA_SCHEMES.get(scheme)
    return SuggestedURL(f"{kafka_scheme}://{hosts}") if kafka_scheme else None


def _suggest_url_from_hosts(hosts: str) -> SuggestedURL | None:
    """Suggest a URL for hosts without a scheme, if a host name or port identifies the service."""
    if re.search(r"postgres|^pg-|\.rds\.|\.neon\.tech|\.supabase\.co|:5432\Z", hosts):
        return _suggest_postgresql_url(hosts, "", {"sslmode": "verify-full"})
    if re.search(r"rabbit|amqp|\.mq\.|:567[12]\Z", hosts):
        return SuggestedURL(f"{'amqp' if hosts.endswith(':5672') else 'amqps'}://{hosts}")
    if not re.search(r"kafka|\.confluent\.cloud|\.servicebus\.|:909[2-8]\Z", hosts):
        return None
    if re.search(r"\.amazonaws\.com:(9|20)092\Z", hosts):
        return SuggestedURL(f"kafka://{hosts}", "because this port has no TLS")
    if re.search(r"\.amazonaws\.com:(9[01]|200)9[68]\Z", hosts):
        advice = f'with kafka.mechanism = "SCRAM-SHA-512" and {_CREDENTIALS}'
        if hosts.endswith("8"):
            advice += ", because crowd does not support the IAM authentication of the given port"
        return SuggestedURL("kafka+ssl://" + re.sub(r"(:\d+9)8\b", r"\g<1>6", hosts), advice)
    return SuggestedURL(f"kafka+ssl://{hosts}", f"or kafka:// without TLS, {_LOGIN}")


def _suggest_url_from_libpq_keywords(connection_string: str) -> SuggestedURL | None:
    """Suggest a URL for a ``keyword=value`` connection string of libpq or ADO.NET."""
    settings = {
        name.lower().replace(" ", ""): value.strip("'\"")
        for name, value in _KEYWORD.findall(connection_string.removeprefix("psql ").strip("\"'"))
    }
    hosts = settings.get("host") or settings.get("hostaddr") or settings.get("server") or ""
    if "port" in settings:
        hosts += f":{settings['port']}"
    database = settings.get("dbname") or settings.get("database") or ""
    if not re.fullmatch(_HOSTS, hosts) or not re.fullmatch(r"[\w.-]*", database):
        return None
    return _suggest_postgresql_url(hosts, database, settings)


def _suggest_postgresql_url(hosts: str, database: str, settings: dict[str, str]) -> SuggestedURL:
    mode = re.sub("^verify-?", "verify-", settings.get("sslmode", "").lower())
    # Channel binding authenticates the server. asyncpg lacks it, so verify the certificate instead.
    if settings.get("channel_binding") == "require" or (not mode and settings.get("ssl") == "true"):
        mode = "verify-full"
    # Without sslmode, libpq encrypts and crowd does not. These providers all offer TLS.
    if not mode and _HOSTED_POSTGRESQL.search(hosts):
        mode = "require"
    is_valid = re.fullmatch("disable|allow|prefer|require|verify-ca|verify-full", mode)
    query = f"?sslmode={mode}" if is_valid else ""
    url = f"postgresql://{hosts.partition(',')[0]}/{database or 'DATABASE'}{query}"
    return SuggestedURL(url, f"with no parameter other than a valid sslmode, and {_CREDENTIALS}")
