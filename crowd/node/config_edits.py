"""Selection of the tables that a node proposes from its configuration file, below log format 5.

From that format on, the ledger decides: see `crowd.ledger.revisions`.

Invariant: a file changes a definition that the cluster has, or had, only if its table was edited.
`ApplyConfig` leaves the consumers and limits that it omits unchanged, so this needs no log format.

    1. The file has the consumer `crm` with the filter `invoice.*`.
    2. `crowd consumer apply` widens the filter. The file's table is now outdated.
    3. A route is edited. The node proposes that route and omits `crm`, whose filter stays wide.
    4. The filter in the file is edited. The node proposes the whole table of `crm`.

An edit is a difference from the *baseline*, the file that the ledger last applied for this node
(`crowd.node.config_record`). A node on a new disk has no baseline. It cannot distinguish an edited
table from an outdated one, so it proposes only what the cluster never had: consumers, routes, and
subscriptions to those routes.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache
from itertools import chain, combinations, islice
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from crowd.config.codec import decode_consumer, with_legacy_key_quoting
from crowd.config.consumer_table import toml_values
from crowd.config.placeholders import is_placeholder
from crowd.config.restrictions import restrictions_by_route
from crowd.ledger.filter_rollouts import StoredRoutes, may_depend_on_new_file
from crowd.model.command import ApplyConfig
from crowd.model.definition import CONSUMERS_MAX, LIST_ITEMS_MAX
from crowd.node.api_warnings import listed_apis
from crowd.node.auth_warnings import required_auth
from crowd.node.config_record import FileDigests
from crowd.node.key_scope_warnings import key_scopes
from crowd.node.opened_methods import open_methods_of
from crowd.node.route_edits import route_shapes
from crowd.producers.delivery_loops import routes_that_allow_loops
from crowd.producers.idempotency import routes_that_compare_users
from crowd.producers.shared_keys import kept_keys
from crowd.replica.format_version import required_log_format

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition, RouteDefinition

_LIMITS: Final = "limits"

_HASHED_TABLES_MAX: Final = 2_048
"""Maximum tables that `reconstruct_baseline` hashes in all, because it blocks the reactor."""


def digest_table(table: object) -> bytes:
    return hashlib.blake2b(msgspec.msgpack.encode(table), digest_size=12).digest()


@lru_cache(2 * CONSUMERS_MAX)
def digest_options(table: ConsumerDefinition) -> dict[str, bytes]:
    return {key: digest_table(value) for key, value in toml_values(decode_consumer(table)).items()}


def digest_tables(config: Configuration, earlier: Sequence[FileDigests] = ()) -> FileDigests:
    """Digest the parsed tables, so that comments, layout and spelling do not count as edits.

    A consumer's table that falls back to the default of a variable that was set in the `earlier`
    versions has *lost* that variable: probably the node was started from another shell. The table
    keeps its previous digest, so the variable's return is not an edit either.
    """
    tables = {
        **{f"route {each.path}": each for each in config.routes},
        **{f"consumer {each.name}": each for each in config.consumers},
        _LIMITS: config.idempotency,
    }
    digests = {label: digest_table(table) for label, table in tables.items()}
    previous = earlier[-1] if earlier else FileDigests(b"", {})
    variables, lost_variables = {}, {}
    for name, options in config.consumer_variables:
        label = f"consumer {name}"
        were_set = previous.variables.get(label, ())
        uses = sorted({each._replace(key="") for each in options})
        if lost := tuple(each.name for each in uses if each.is_default and each.name in were_set):
            lost_variables[label], digests[label] = lost, previous.tables[label]
        variables[label] = (*lost, *(each.name for each in uses if not each.is_default))
    return FileDigests(
        config.file_hash, digests, variables, lost_variables, required_auth(config),
        config.has_routes, config.set_variables, kept_keys(config), key_scopes(config),
        config.node.admin, config.message_shape,
        {f"consumer {each.name}": digest_options(each) for each in config.consumers},
        route_shapes(config), listed_apis(config), restrictions_by_route(config),
        config.schema_fields, unset_variables=config.unset_variables,
    )  # fmt: skip


def record_entry(config: Configuration, earlier: Sequence[FileDigests] = ()) -> FileDigests:
    """Add the parts to `digest_tables` that are slow, and that only the next file needs."""
    return replace(
        digest_tables(config, earlier),
        open_methods=open_methods_of(config),
        whole_routes=digest_whole_routes(config),
        unchecked_copies=tuple(sorted(routes_with_unchecked_copies(config))),
    )


def routes_with_unchecked_copies(config: Configuration) -> set[str]:
    """Return those that take a chain's retry in a new form for a duplicate, or store no mark."""
    unbound = {each.path for each in config.routes} - routes_that_compare_users(config)
    return unbound | routes_that_allow_loops(config)


def digest_whole_routes(config: Configuration) -> dict[str, bytes]:
    """Digest each stored or proxied route together with its guards."""
    policies = {each.path: each for each in config.policies}
    routes = (*config.routes, *config.pass_through)
    return {each.path: digest_table((each, policies.get(each.path))) for each in routes}


def edited_tables(versions: Sequence[FileDigests]) -> set[str]:
    """Return the labels of the last version's tables that differ in any earlier version.

    Comparing with the first version is not enough: an edit that is undone at once may still be
    committed, and the last version must then overwrite it. A table that lost a variable is omitted.
    """
    *earlier, last = versions
    return {
        label
        for label, digest in last.tables.items()
        if label not in last.lost_variables
        and any(each.tables.get(label) != digest for each in earlier)
    }


def consumers_in_force(ledger: Ledger) -> dict[str, ConsumerDefinition]:
    return {each.definition.name: each.definition for each in ledger.non_replay_consumers()}


def known_consumer_names(ledger: Ledger) -> set[str]:
    return consumers_in_force(ledger).keys() | {x.name for x in ledger.removed_consumers.values()}


def is_served_file(config: Configuration, ledger: Ledger) -> bool:
    """Return whether a member has logged this file, and no revision since."""
    return any(
        logged in {config.file_hash, config.legacy_file_hash} and node not in ledger.revisions.files
        for node, logged in ledger.config_hash_by_node.items()
    )


def build_command(
    config: Configuration, ledger: Ledger, edited: Container[str], *, has_baseline: bool,
    is_ledger_final: bool = False,
) -> ApplyConfig:  # fmt: skip
    """Return the command that applies the `edited` tables of `config`, and the new ones.

    With a baseline, new tables are among the edited ones. Without, they are those that the ledger
    does not know, so it must have caught up with the cluster.

    If `is_ledger_final`, no other change can precede the command. It then also repeats the tables
    that are in force, so that the log has the complete file wherever that is safe.
    """
    node, in_force = config.node.name, consumers_in_force(ledger)
    known = known_consumer_names(ledger)
    is_upgrade_from_0_2 = ledger.config_hash_by_node.get(node) == config.legacy_file_hash

    def is_proposed(consumer: ConsumerDefinition) -> bool:
        if f"consumer {consumer.name}" in edited:
            return True
        if consumer.name in in_force and is_placeholder(in_force[consumer.name]):
            return True
        if is_ledger_final and consumer == in_force.get(consumer.name):
            return True
        legacy = with_legacy_key_quoting(consumer)
        if is_upgrade_from_0_2 and consumer != legacy == in_force.get(consumer.name):
            return True  # the same table has a new meaning: see `crowd.config.codec`
        return not has_baseline and consumer.name not in known

    routes = tuple(
        each if f"route {each.path}" in edited else _unedited_route(config, each, ledger)
        for each in config.routes
    )
    # A cluster without routes has no keys, and has only the default limits if it is new.
    sets_limits = _LIMITS in edited or not (has_baseline or ledger.routes)
    consumers = tuple(filter(is_proposed, config.consumers))
    for table in () if has_baseline else config.consumers:
        if (current := in_force.get(table.name)) is not None and not is_proposed(table):
            widened = with_new_routes(current, table, config, ledger)
            consumers += (widened,) if widened != current else ()
    limits = config.idempotency if sets_limits else None
    return ApplyConfig(node, config.file_hash, routes, consumers, limits)


def needs_rollout(command: ApplyConfig, ledger: Ledger, versions: Sequence[FileDigests]) -> bool:
    """Return whether `command` may drop what other members accept until they have its file.

    It does if it takes a route from a consumer, or has a filter that depends on the file's routes.
    `versions` are this node's recent files, ending with that of `command`.
    """
    served = {*ledger.config_hash_by_node.values(), versions[-1].file_hash}
    *earlier, own = (
        StoredRoutes.of(x.tables, x.message_shape) for x in versions if x.file_hash in served
    )
    changed = not all(map(own.covers, earlier))
    in_force = consumers_in_force(ledger)
    return len(ledger.members) > 1 and any(
        (each.routes and {*old.subscribed_paths(ledger.routes)} - {*each.routes})
        or (
            not is_placeholder(old)
            and may_depend_on_new_file(old, each, have_routes_changed=changed)
        )
        for each in command.consumers
        if (old := in_force.get(each.name)) is not None
    )


def with_new_routes(
    current: ConsumerDefinition, table: ConsumerDefinition, config: Configuration, ledger: Ledger
) -> ConsumerDefinition:
    """Return `current`, also subscribed to the routes that `table` names and the cluster never had.

    The node is about to accept messages on them, and no operator can have ended a subscription to
    a route that never existed. The rest of the table may still be outdated. So may its subscription
    to an existing route: the ledger does not record whether an operator ended that.
    """
    new_paths = {each.path for each in config.routes} - ledger.routes.keys() - {*current.routes}
    routes = (*current.routes, *(path for path in table.routes if path in new_paths))
    if not current.routes or routes == current.routes or len(routes) > LIST_ITEMS_MAX:
        return current  # without `routes`, a consumer already has all of them
    is_same = {*routes} == {*table.routes}
    return msgspec.structs.replace(current, routes=table.routes if is_same else routes)


def _unedited_route(
    config: Configuration, route: RouteDefinition, ledger: Ledger
) -> RouteDefinition:
    """Return the definition with which to name a route without changing it.

    It cannot be omitted, because the ledger may remove a route that no file names. A node serves
    the route as its own file defines it, so the log must still get the format that this needs.
    """
    replicated = ledger.routes.get(route.path)
    if replicated is None or replicated.definition == route:
        return route
    alone = ApplyConfig(config.node.name, config.file_hash, (route,), ())
    return route if required_log_format(alone)[0] > ledger.format else replicated.definition


def reconstruct_baseline(config: Configuration, ledger: Ledger) -> FileDigests | None:
    """Return the file that an older release applied for this node without recording it, or None.

    Each table that differs from the ledger's was either edited during the upgrade, or overridden
    before it. Undoing exactly the edits gives the hash that the ledger has for this node, so a
    result is certain. There is none if the edit deleted a table, or changed one that the ledger
    lacks (an admission policy) or that was also overridden.
    """
    applied_hash, in_force = (
        ledger.config_hash_by_node[config.node.name],
        consumers_in_force(ledger),
    )
    routes = tuple(
        ledger.routes[each.path].definition for each in config.routes if each.path in ledger.routes
    )
    differing = [each.name for each in config.consumers if in_force.get(each.name) != each]
    guesses = chain.from_iterable(
        combinations(differing, count) for count in range(len(differing), -1, -1)
    )
    table_count = 1 + len(config.routes) + len(config.pass_through) + len(config.consumers)
    for edited in islice(guesses, max(1, _HASHED_TABLES_MAX // table_count)):
        before = (in_force.get(each.name) if each.name in edited else each for each in config.consumers)  # fmt: skip
        guess = msgspec.structs.replace(
            config, routes=routes, consumers=tuple(filter(None, before)),
            idempotency=ledger.idempotency.limits, file_hash=applied_hash,
        )  # fmt: skip
        if guess.hash_with(guess.consumers) == applied_hash:
            return digest_tables(guess)
    return None
