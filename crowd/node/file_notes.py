"""The notes of `crowd check`: what a node may refuse or do differently with a file, and the remedy.

`crowd check` has only the node's record of earlier files, so a note covers every edit that may be affected.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.doubtful_routes import new_disk_notes
from crowd.config.options import THANKS
from crowd.config.route_methods import served_methods
from crowd.delivery.renamed_variables import renamed_variable_notes
from crowd.ledger.filter_rollouts import StoredRoutes
from crowd.ledger.revisions import consumer_label
from crowd.ledger.route_coverage import routes_without_consumer
from crowd.model.route_overlap import OverlapIndex
from crowd.node.api_warnings import replaced_api_warnings
from crowd.node.auth_warnings import lost_auth_warnings, required_auth
from crowd.node.bypassed_consumers import bypass_warnings
from crowd.node.chain_edits import chain_edit_notes
from crowd.node.chain_inputs import changed_input_notes
from crowd.node.chain_routes import ChainRoutes
from crowd.node.config_edits import (
    digest_options,
    digest_tables,
    digest_whole_routes,
    edited_tables,
)
from crowd.node.config_record import (
    read_objections,
    read_predecessor,
    read_recorded_files,
)
from crowd.node.discarding_edits import discarding_edit_notes
from crowd.node.exposed_routes import exposure_notes
from crowd.node.gained_routes import exclusion_gap_notes
from crowd.node.guard_notes import guard_notes
from crowd.node.omitted_routes import unlimited_consumer_notes
from crowd.node.opened_methods import opened_method_warnings
from crowd.node.partial_rollbacks import partial_rollback_notes
from crowd.node.producer_filters import defined_producers, named_producers
from crowd.node.relaxing_edits import relaxing_edit_notes
from crowd.node.renamed_consumers import renamed_consumer_notes
from crowd.node.restart_settings import open_requests
from crowd.node.restricting_edits import earlier_restriction_notes, restricting_edit_warnings
from crowd.node.returned_keys import returned_key_notes
from crowd.node.route_edits import route_shapes
from crowd.node.selector_edits import ORDER_REMEDY, changed_body_notes
from crowd.node.undefined_producers import first_file_warnings
from crowd.node.unreceived_producers import unreceived_producer_notes
from crowd.node.unset_variables import new_default_warnings
from crowd.node.value_warnings import changed_value_warnings
from crowd.producers.delivery_loops import routes_that_allow_loops
from crowd.producers.idempotency import routes_that_compare_users
from crowd.storage.journal import DiskFileSystem
from crowd.waiting.api_choice import upstream_paths

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.node.config_record import FileDigests


def refusal_notes(configuration: Configuration) -> Iterator[str]:
    """Yield the node's last objections to this file. They may have ended, so they are not warnings."""
    node = configuration.node
    for each in read_objections(DiskFileSystem(), node.directory, configuration.file_hash):
        yield f"node {node.name} refused this file when it last tried it: {each}"


def upgrade_notes(configuration: Configuration) -> Iterator[str]:
    """Yield the changes since 0.4.0 whose effect depends on the clients, and not on the file.

    They are not warnings, because ``--strict`` would then fail for nearly every file.
    """
    files = read_recorded_files(DiskFileSystem(), configuration.node.directory)
    is_restored = read_predecessor(DiskFileSystem(), configuration.node.directory) is not None
    is_first_file = is_restored or (configuration.cluster and not files)
    yield from exclusion_gap_notes(files[-1], configuration) if files else ()
    yield from new_disk_notes(configuration) if is_first_file else ()
    yield from () if files else first_file_warnings(configuration)
    yield from unreceived_producer_notes(configuration)
    yield from unlimited_consumer_notes(files[-1], configuration) if files else ()
    yield from new_default_warnings(files[-1], configuration) if files else ()
    yield from _consumer_edit_notes(files[-1], configuration) if files else ()
    if (
        files
        and files[-1].file_hash != configuration.file_hash
        and _may_restrict_old_messages(files[-1], configuration)
    ):
        yield (
            "stored messages need `crowd dlq replay --force` if `exclude` has a later or another member's name of their producer, or reads a value that `bulk` or a claim's header has changed, if they "
            "were excluded and their producer is removed (a new consumer inherits every such exclusion), or if a more specific route took such requests before their "
            "consumer got its destination. So may those of a `transform` that is edited with or after these settings. "
            "If the members' routes are meant to differ, put the consumer's table in every file"
        )
    is_upgrade = bool(files and configuration.consumers and not files[-1].options)
    if is_upgrade or read_predecessor(DiskFileSystem(), configuration.node.directory):
        yield (
            "on a new disk or with restored data, a node responds 503 while a consumer's "
            "definition differs from its table in more than the pace, even if a command before the restore defined or removed it; "
            "`crowd consumer apply` with either one ends that. It refuses a copy of the definition that was "
            "written for other producers, claims or `bulk`, until you apply that with --force, and a renamed table that is outdated, until you apply that"
        )
        yield "from log format 6, a restore or recovery pauses each `void:` consumer; `crowd consumer resume --yes` lets it discard again. On a terminal, `crowd dlq replay` and `crowd replay resume` need --yes for that too"
        yield "after a restore or recovery, a node withholds an edit that returns to an earlier table; `crowd consumer apply` makes that rollback"
    if is_upgrade and files[-1].file_hash != configuration.file_hash:
        yield "the previous release recorded too little to check this edit, and the node may refuse it; upgrade with the unchanged file, and edit it afterwards"
    if (
        is_upgrade
        and len(configuration.consumers) > 1
        and any(x.wait_s for x in configuration.policies)
    ):
        yield (
            "if a command takes a route from its first consumer, and several may replace that, waiting "
            "clients get 503; to use the next consumer, as 0.5.0 did, list it first and reload"
        )
    if files and _compares_event_senders(files[-1], configuration, is_upgrade=is_upgrade):
        yield (
            "an event with a known ID is stored if both its credential and its content differ, so a changed retry "
            "can arrive twice while you rotate a key or secret, or through another cluster; to discard it, as 0.5.0 did, set compare_users = false on its route"
        )
    yield from _response_notes(configuration) if is_upgrade else ()
    yield from _chain_notes(configuration) if files and not files[-1].routes else ()
    if files:
        yield from _route_edit_notes(files[-1], configuration)
        yield from _revocation_notes(files[-1], configuration)
        yield from chain_edit_notes(files[-1], configuration)
        yield from changed_input_notes(files[-1], configuration)
        yield from returned_key_notes(files[-1], configuration)
        yield from discarding_edit_notes(files[-1], configuration)
        yield from renamed_consumer_notes(files[-1], configuration)
        yield from earlier_restriction_notes(files, configuration)
        yield from partial_rollback_notes(files, configuration)
    if not files or files[-1].kept_keys is not None:  # 0.4.0 did not write the record
        return
    yield from guard_notes(configuration)
    if any(map(named_producers, configuration.consumer_settings)):
        yield (
            "a filter names producers, and 0.4.0 kept no record of them, so the node may refuse "
            "an edited file; upgrade with the unchanged file, and edit it afterwards"
        )
    if configuration.cluster is not None and configuration.consumers:
        yield (
            "an edit that takes a route from a consumer, or changes routes and a filter together, "
            "now needs log format 5, and keeps the affected messages until every member has the file; to drop them "
            "at once, as 0.4.0 did, run `crowd consumer apply --force` first"
        )
    if routes_that_compare_users(configuration):
        yield (
            "from log format 5, a retry with another cookie, token, custom header or Host name gets "
            "422, unless its Idempotency-Key is a random UUID and it names the same tenant; for 200, "
            "as in 0.4.0, set compare_users = false on its route"
        )


def _consumer_edit_notes(old: FileDigests, new: Configuration) -> Iterator[str]:
    if _edits_a_consumer(old, new):
        yield (
            "this file edits a consumer, so reload it on every node; the node refuses it if it undoes "
            "a command or an edit that it missed, leaves messages to a table that is not in force (so does `crowd consumer apply`), or exposes or misreads a route that the consumer still gets, and may respond 503 if it missed an edit, or if a restart undoes an edit that discards messages, or returns to an earlier table with another pace; a reload does that at once. `crowd consumer apply --force` applies it, but can "
            "drop messages that a reload would keep. A route that the edit takes from the consumer keeps its "
            "old filter; `crowd replay --filtered --route` delivers what only the new one passes. A member that keeps such a route "
            "with a wider filter gets dead letters or responds 503 there, until its reload or `crowd consumer apply`. Dead letters of a "
            "taken route need `crowd dlq replay --force` once the destination or the forwarded values change, and so do those that an `exclude` or a removed condition excludes during the rollout. "
            "If you lose the only node with a narrower filter, and the others' table would undo a command, they respond 503 until you run `crowd consumer apply`. "
            "Rename a producer in another edit than one that selects it differently. If members have different routes or producers, "
            "reload the one with the revision in force first. To change a `path:` selector, add any new route first, and then run `crowd consumer apply`"
        )
    for table, settings in zip(new.consumers, new.consumer_settings, strict=True):
        after = digest_options(table)
        before = old.options.get(consumer_label(table.name), after)
        if settings.order not in {"none", "all"} and before.get("routes") != after.get("routes"):
            yield (
                f"if consumer {table.name} gains a route that took some of its requests, and its `order` reads another value there, "
                f"a node refuses this file; wait until the backlog is delivered, or {ORDER_REMEDY}"
            )
    if new.consumer_variables and (old.file_hash != new.file_hash or old.unset_variables is None):
        yield "`crowd consumer apply` changes no option from a shell that lacks its variable, and a node refuses a new variable without a value if that changes a table; to use the default, set the variable to that value"
    if any(consumer_label(x.name) not in old.tables for x in new.consumers):
        yield "this file adds a consumer; to recreate a removed one at once, reload a node that had deleted its table, or use `crowd consumer apply`; list its `routes` if other members have more. If a command defined it, a node refuses a table that differs in more than the pace, so apply it first, or copy it from `crowd consumer show` and change that in a later edit. It inherits the exclusions of removed producers; `crowd dlq replay --force` delivers those messages. If members have different routes or producers, reload the one with the revision in force first; if it has an `exclude` or selects a renamed producer, give every member its routes in an earlier edit. Until then, `crowd consumer apply` may need --force"
    if _deletes_a_consumer(old, new):
        yield (
            "this file deletes a consumer; reload every node before `crowd consumer remove`, which otherwise "
            "asks for a confirmation on a terminal; --yes skips that. Remove it before `crowd dlq replay --to` "
            "another destination, or those messages count as `settled`. Remove it before you add a route that it would receive, admit more on one, as by a new key or secret, or edit a route that it leads to, or the consumers behind that; or keep its table"
        )


def _route_edit_notes(old: FileDigests, new: Configuration) -> Iterator[str]:
    yield from bypass_warnings(old, new)
    yield from changed_value_warnings(old, new)
    yield from changed_body_notes(old, new)
    yield from restricting_edit_warnings(old, new)
    yield from relaxing_edit_notes(old, new)
    yield from replaced_api_warnings(old.apis, new)
    yield from exposure_notes(old, new)
    yield from renamed_variable_notes(old.routes, new)
    if _may_admit_more(old, new):
        yield (
            "this file may admit more requests that have no key, or only a client certificate. If it also removes a listener, or changes client certificates, "
            "allowed_hosts or the trusted proxies, a reload fails; restart the node, or change the routes in an earlier edit"
        )
    before, after = (StoredRoutes.of(x.tables, x.message_shape) for x in (old, digest_tables(new)))
    if old.kept_keys is not None and not after.covers(before):
        yield (
            "this file edits routes, so the node refuses it if they take messages from a consumer that "
            "is not in the file; to allow that, first add the consumer's table to every member's file. "
            "It also refuses to change a value that a filter reads, such as a producer or path variable, unless you edit that filter too. "
            "What only a replaced or removed `exclude` matches becomes a dead letter during the rollout; to deliver it, edit that separately. "
            "Reload every member before you remove a consumer, or an outdated one may respond 503, or accept messages that reach nobody"
        )


def _revocation_notes(old: FileDigests, new: Configuration) -> Iterator[str]:
    is_guarded = old.required_auth or required_auth(new)
    has_peers = new.cluster is not None and len(new.cluster.peers) > 1
    if has_peers and old.file_hash != new.file_hash and (is_guarded or _edited_routes(old, new)):
        yield (
            "if this file removes a credential or network, puts such a check before any request, changes the path or methods of a route with one, "
            "or makes `cors`, `script_names`, `jwt.leeway` or a signature stricter, give it to every member: one that starts without "
            "the edit may respond 503 on that route. To keep the access on one member, load this file there too, and then its previous one"
        )


def _edited_routes(old: FileDigests, new: Configuration) -> set[str]:
    after = digest_whole_routes(new)
    return {path for path, digest in old.whole_routes.items() if after.get(path, digest) != digest}


def _may_admit_more(old: FileDigests, new: Configuration) -> bool:
    return (
        any(lost_auth_warnings(old.required_auth, new))
        or any(opened_method_warnings(old.open_methods, new))
        or bool(_edited_routes(old, new) & {x.path for x in new.policies if x.allow_from})
        or bool(old.routes and _adds_unauthenticated_requests(old, new))
    )


def _adds_unauthenticated_requests(old: FileDigests, new: Configuration) -> bool:
    paths = {path for path, _ in open_requests(new)} | {
        x.path for x in new.policies if x.certificates
    }
    methods = {path: served_methods(shape) for path, shape in old.routes.items()}
    shapes = route_shapes(new)
    return any(methods.get(path, ()) != served_methods(shapes[path]) for path in paths)


def _may_restrict_old_messages(previous: FileDigests, configuration: Configuration) -> bool:
    """Return whether `crowd.delivery.old_messages` may apply after this edit."""
    shapes, consumers = route_shapes(configuration), configuration.consumer_settings
    if defined_producers(previous.routes.values()) - defined_producers(shapes.values()):
        return True
    if previous.message_shape != configuration.message_shape and any(
        x.transform != "original" for x in consumers
    ):
        return True
    excluded = (x.selector for each in consumers for table in each.exclude or () for x in table)
    if any(each.reads_sender or each.reads_body for each in excluded):
        return True
    index, stored = OverlapIndex(shapes), frozenset(each.path for each in configuration.routes)
    subscriptions = {frozenset(each.subscribed_paths(stored)) for each in consumers}
    return any(not own.issuperset(index.overlapping(x)) for own in subscriptions for x in own)


def _response_notes(configuration: Configuration) -> Iterator[str]:
    """Yield the requests that 0.5.0 accepted, and that are now refused."""
    yield (
        "a node responds 503 on a route once a command takes its last consumer, while the node's file still has "
        "one there; to keep storing its messages, as 0.5.0 did, first reload a file without that subscription"
    )
    if upstream_paths(configuration):
        yield (
            'a route with response_from = "upstream" responds 503 once a command removes its last consumer; '
            "to keep storing its messages, as 0.5.0 did, pause the consumer instead, or remove that option"
        )
    if not routes_that_allow_loops(configuration):
        yield (
            "a delivery that returns to its route or consumer gets 508; if two clusters forward to each other, a consumer forwards "
            "to one of its own routes or through a proxy that removes X-Crowd-Trace, or your API calls one with the headers that it received, set allow_loops = true on that route for the result of 0.5.0"
        )


def _chain_notes(configuration: Configuration) -> Iterator[str]:
    """Yield what has changed since 0.5.0, whose record has no routes, for crowd's own deliveries."""
    if paths := routes_without_consumer(configuration.routes, configuration.consumers):
        yield (
            f"crowd's own deliveries to {paths[0]} get 503, unless a command has given it a consumer; "
            'to store them anyway, as 0.5.0 did, add one with that route and url = "void:"'
        )
    if routes_that_compare_users(configuration):
        yield (
            "two messages that crowd delivers to a route are both stored, even if they have one Idempotency-Key; "
            "to discard a producer's retry through a second cluster, as 0.5.0 did, set compare_users = false on that route"
        )
    consumers = configuration.consumer_settings
    chains = ChainRoutes({each.path for each in configuration.routes}, consumers)
    if any(each.message_filter for each in consumers) and chains.targets:
        yield "once an earlier route or consumer was edited, a replay keeps a chain's filtered copies, and those for a later or newer `exclude`, as restricted dead letters; `crowd dlq replay --force` sends them"
    if any(map(THANKS.value_or_default, configuration.policies)):
        yield "crowd's own deliveries get no `redirect`; if a first route relays it to a browser, set it on that route instead"
    if any(each.many for each in configuration.policies) and configuration.consumers:
        yield (
            "if crowd sends batches to a `bulk` route, a selector cannot read a body that is wrapped as crowd_base64; "
            'to keep those from becoming dead letters, add the separate table {"json:/crowd_base64" = "*"} to the list in '
            "`exclude`. To deliver them, add a consumer with that `filter`"
        )


def _compares_event_senders(old: FileDigests, new: Configuration, *, is_upgrade: bool) -> bool:
    with_ids = {x.path for x in new.policies if x.idempotency != "header"}
    is_news = is_upgrade or old.message_shape != new.message_shape
    return is_news and bool(with_ids & routes_that_compare_users(new))


def _edits_a_consumer(old: FileDigests, new: Configuration) -> bool:
    edited = edited_tables([old, digest_tables(new)]) & old.tables.keys()
    return any(consumer_label(each.name) in edited for each in new.consumers)


def _deletes_a_consumer(old: FileDigests, new: Configuration) -> bool:
    deleted = old.tables.keys() - digest_tables(new).tables.keys()
    return any(each.startswith(consumer_label("")) for each in deleted)
