"""Options: a line here is all that the configuration, the log and the reference page ask of a new one.

Decides how an option is read from a file and how it stands in the field `options` of what its table becomes:
as its name and its value, which is TOML's as JSON. Leaves what it does to the code that asks for it with
`Option.of`. Keys that have a field of their own are none of these; their lines stand where that is filled.

What is as by default is not there. So a cluster that uses no option writes what it wrote before there were
any, and nodes' files compare as before. An option in the log that is used takes every member:
``crowd/raft/formats`` sees to that.

Add one as docs/internals/architecture.md says, "Add an option".
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeAlias, TypeVar, overload

import msgspec

from crowd.config import kinds
from crowd.config.kind import Kind, number

if TYPE_CHECKING:
    from crowd.config.table import Table
    from crowd.model.definition import ConsumerDefinition, RouteDefinition

T = TypeVar("T")

FORMAT_WITH_OPTIONS: Final = 2
"""The format of the log that brought options; none is older."""

TEXT_MAX: Final = 4_096
"""Characters of a value as JSON; what a definition in the log may hold (`crowd.model.value.Text`)."""

_Plain: TypeAlias = str | int | float | bool | list[Any] | dict[str, Any]


class _Optioned(Protocol):
    """What a table becomes: a definition, or this node's own settings."""

    @property
    def options(self) -> tuple[tuple[str, str], ...]: ...


class Option(msgspec.Struct, Generic[T], frozen=True):
    """One option. ``default`` is TOML's value, None for an option that need not be set.

    ``about`` is its text in the reference. ``since`` is the format of the log that it came with
    (`crowd.model.command.FORMAT` at that time); 0 for one that is never in the log.
    """

    name: str
    kind: Kind[T]
    default: _Plain | None
    about: str
    since: int

    def of(self, definition: _Optioned) -> T:
        """Return what the option is in a definition or in settings; ask once, not for each message.

        What a newer crowd allowed and this one does not is as by default: `OptionSet.check` tells of it.
        """
        text = dict(definition.options).get(self.name)
        try:
            return self._meant(self.default if text is None else msgspec.json.decode(text))
        except (ValueError, TypeError):
            return self._meant(self.default)

    def _meant(self, value: Any) -> T:
        return self.kind.parse(value) if value is not None else None  # type: ignore[return-value]

    def read(self, table: Table) -> str:
        """Return what stands in the log for the option of a file's table; nothing if it is as by default."""
        *tables, key = self.name.split(".")
        for name in tables:
            table = table.table(name)
        if self.default is None:
            text = table.read_optional(key, self._as_text, self.about) or ""
        else:
            text = table.read(key, self._as_text, self.default, self.about)
        if len(text) > TEXT_MAX:
            table.problem(key, f"{self.kind.expected}, of at most {TEXT_MAX} characters as JSON")
        return text

    @property
    def _as_text(self) -> Kind[str]:
        def parse(value: Any) -> str:
            if self._meant(value) == self._meant(self.default):
                return ""
            return msgspec.json.encode(value, order="deterministic").decode()

        return Kind(self.kind.expected, "", parse, self.kind.shown)


class OptionSet:
    """All options of one table. ``known`` has them by their names."""

    def __init__(self) -> None:
        self.known: dict[str, Option[Any]] = {}
        self._ordered: set[str] = set()

    @overload
    def add(
        self, name: str, kind: Kind[T], default: None, about: str, *, since: int = 0
    ) -> Option[T | None]: ...
    @overload
    def add(
        self, name: str, kind: Kind[T], default: _Plain, about: str, *, since: int = 0
    ) -> Option[T]: ...
    def add(
        self, name: str, kind: Kind[T], default: _Plain | None, about: str, *, since: int = 0
    ) -> Option[Any]:
        """Declare an option; a dot in its name stands for a table: ``answers.done``.

        Its `kind` says type and bounds, `about` what people read of it in the reference, in Markdown.
        As JSON its value has at most `TEXT_MAX` characters.
        """
        assert name not in self.known, f"two options {name}"
        option = self.known[name] = Option(name, kind, default, about, since)
        return option

    def add_ordered(self, name: str, kind: Kind[T], *, since: int) -> Option[T | None]:
        """Declare an option that stands in no file: only an order of an operator's brings it."""
        self._ordered.add(name)
        return self.add(name, kind, None, "", since=since)

    def read(self, table: Table) -> tuple[tuple[str, str], ...]:
        """Return a definition's ``options`` from its table in a file, where problems are noted."""
        there = sorted(self.known.keys() - self._ordered)
        read = ((name, self.known[name].read(table)) for name in there)
        return tuple((name, text) for name, text in read if 0 < len(text) <= TEXT_MAX)

    def since(self, definition: ConsumerDefinition | RouteDefinition) -> dict[str, int]:
        """Return the format of the log that each option of a definition takes, as far as this version knows."""
        known = self.known
        return {
            name: known[name].since if name in known else FORMAT_WITH_OPTIONS
            for name, _ in definition.options
        }

    def check(self, definition: ConsumerDefinition | RouteDefinition) -> None:
        """Raise ValueError if a definition has what this version does not know.

        A released one knows all that its log's format allows; two builds on the way to a release may differ.
        """
        for name, text in definition.options:
            option = self.known.get(name)
            try:
                if option is not None and option.kind.parse(msgspec.json.decode(text)) is not None:
                    continue
            except (ValueError, TypeError):
                pass
            expected = "no such option" if option is None else option.kind.expected
            raise ValueError(f"{name}: found {text}; this version of crowd knows {expected}")


class Login:
    """The options that say who crowd is, to whoever a consumer or a route leads to."""

    def __init__(self, where: OptionSet, prefix: str = "") -> None:
        """Declare them under names that begin with `prefix`."""
        self.auth = prefix + "auth"
        self.fields = prefix + "headers"
        self.user = where.add(f"{self.auth}.user", kinds.USER, None, """
            Who [logs in](../deliver.md#logins-and-api-keys) by HTTP Basic. Name a reference if the user is a secret, too, as an
            API key is.""", since=2)  # fmt: skip
        self.password = where.add(f"{self.auth}.password", kinds.SECRET, None, """
            Where the password is. It is one line of text.""", since=2)  # fmt: skip
        self.bearer = where.add(f"{self.auth}.bearer", kinds.SECRET, None, """
            Where the token for `Authorization: Bearer` is, in place of `user` and `password`.""", since=2)  # fmt: skip
        self.headers = where.add(self.fields, kinds.FIELDS, {}, """
            Header fields that say who asks, each with [where its value is](../deliver.md#logins-and-api-keys). Without TLS,
            whoever is on the way can read them.""", since=2)  # fmt: skip


CONSUMER: Final = OptionSet()
ROUTE: Final = OptionSet()
DOOR: Final = OptionSet()
"""Of what a node asks of a route's requests (`crowd.config.policy.Policy`); they stand in the route's table."""

NODE: Final = OptionSet()
LIMITS: Final = OptionSet()
NOTIFY: Final = OptionSet()
"""Of the URL that is notified, which is a consumer for who asks it, and never in the log."""

LOGIN: Final = Login(CONSUMER)
NOTIFY_LOGIN: Final = Login(NOTIFY)
UPSTREAM_LOGIN: Final = Login(ROUTE, "upstream_")
"""With a prefix, as a route's own keys say who may post."""

LOG_LEVEL: Final = NODE.add("log_level", kinds.LOG_LEVEL, "info", """
    From which level on the node logs. A change takes a restart.""")  # fmt: skip
DONE: Final = CONSUMER.add("answers.done", kinds.STATUSES, [], """
    Statuses that mean done, beside 2xx. In a [bulk](forms.md#batches) request they count for each message's own status. A proxy
    may say 404 in your service's place, and then the message is lost.""", since=2)  # fmt: skip
_KEEP_HOST: Final = """
    Whether to send the `Host` that was asked for, and not that of the URL, for an API that tells its tenants by it. The URL's
    host is still looked up, and a certificate must be for it. Not with `batch`."""
KEEP_HOST: Final = CONSUMER.add("keep_host", kinds.FLAG, False, _KEEP_HOST, since=2)
UPSTREAM_KEEP_HOST: Final = ROUTE.add("keep_host", kinds.FLAG, False, _KEEP_HOST, since=2)
PASS_HEADERS: Final = CONSUMER.add("pass_headers", kinds.FIELD_NAMES, ["Content-Type"], """
    Which of the producer's headers go along to a [queue or a table](../deliver.md#queues-and-tables). An HTTP service gets all.""", since=2)  # fmt: skip
REPLAY_OF: Final = CONSUMER.add_ordered("replay.of", kinds.NAME, since=2)
"""Of a replay: the consumer that it is for (`crowd.config.replays`)."""
REPLAY_THROUGH: Final = CONSUMER.add_ordered("replay.through", kinds.POSITION, since=2)
"""Of a replay: the position of the last message that it takes."""
REPLAY_TEXT: Final = CONSUMER.add_ordered("replay.text", kinds.TEXT, since=2)
"""Of a replay: what the body of a message has to say to be meant (`crowd.model.body_text`)."""
THANKS: Final = DOOR.add("thanks", kinds.PAGE, None, """
    Where people are sent once [their form](../post.md#post-from-a-browser) is stored, with a 303. Programs get the usual
    answer. A path leads to the host that the form went to: crowd has no pages, so a route with `reads` must.""")  # fmt: skip
SORRY: Final = DOOR.add("sorry", kinds.PAGE, None, """
    Where people are sent if [their form](../post.md#post-from-a-browser) is not stored: a page that says how else to reach
    you, say.""")  # fmt: skip
RETAIN: Final = NODE.add("retain", kinds.SIZE, None, """
    How much of what every consumer has had stays in this node's log at most, however young it is: up to twice that on the disk,
    beside `limits.backlog`. With it, [`limits.retention`](#limitsretention) is `"24 h"` by default. `crowd init` writes it.""")  # fmt: skip
IDEMPOTENT: Final = CONSUMER.add("idempotent", kinds.FLAG, True, """
    Whether the consumer may receive a POST or PATCH twice. With `false`, a request that it may have processed (a 500 or 504, a
    timeout, a connection lost after sending) becomes a dead letter and is not retried. HTTP consumers only.""", since=3)  # fmt: skip
DELIVERY_MEMORY: Final = LIMITS.add("delivery_memory", kinds.SIZE, "64 MiB", """
    Total size of the messages that the leader has in flight to all consumers. Further deliveries wait. Each consumer can always
    have one request in flight.""")  # fmt: skip
# The two maxima leave at least 5 000 of a node's 20 000 connections to stored routes.
PASS_THROUGH: Final = LIMITS.add("pass_through", number(1, 5_000), 1_024, """
    How many requests this node may have in flight on [pass-through routes](../how-to/reverse-proxy.md#limits). Others get 503.
    WebSockets and event streams count against `limits.streams` instead.""")  # fmt: skip
STREAMS: Final = LIMITS.add("streams", number(1, 10_000), 1_024, """
    How many WebSockets and event streams this node may have open on [pass-through routes](../how-to/reverse-proxy.md#limits).
    Others get 503.""")  # fmt: skip
