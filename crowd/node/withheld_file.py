"""The reasons for which a node *withholds* its file from the log. No I/O.

A reload of such a file fails. A node that started with it is not ready, which stops a rolling restart.
It keeps running, because the remedies need its admin API, and serves what the cluster still delivers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.ledger.table_changes import discards_at_delivery, omits_parts
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.bypassed_consumers import unconfirmed_bypasses
from crowd.node.chain_edits import find_chains_of_deleted_tables
from crowd.node.combined_filters import OutdatedSelection, selection_outdated_by_file
from crowd.node.compared_routes import ComparedRoutes, compared_routes
from crowd.node.deleted_tables import (
    find_recreated_for_all_routes,
    find_routes_for_deleted_tables,
    routes_of_other_members,
)
from crowd.node.discarding_edits import Discard, Moment, find_discards
from crowd.node.earlier_tables import (
    EarlierTable,
    edits_to_earlier_tables,
    is_unrecognized_rollback,
)
from crowd.node.exposed_routes import Exposure, find_exposures
from crowd.node.lost_edits import lost_edit_cause, lost_edit_remedy
from crowd.node.misreadings import misreadings_by_file
from crowd.node.missed_routes import (
    OtherName,
    find_early_exclusions,
    find_early_names,
    find_missed_routes,
    find_undefined_replacements,
)
from crowd.node.omitted_routes import OMISSION_REMEDY, find_omitted_routes, omission_cause
from crowd.node.outdated_renames import find_outdated_renames
from crowd.node.partial_rollbacks import OUTSIDE_TABLE_REMEDY, find_partial_rollbacks
from crowd.node.relaxing_edits import (
    RELAXATION_REMEDY,
    find_relaxed_for_deleted_tables,
    find_relaxing_edits,
    find_widened_consumers,
)
from crowd.node.renamed_consumers import (
    RENAME_REMEDY,
    REUSED_NAME_REMEDY,
    find_renamed_with_routes,
    find_reused_names,
    has_successor,
)
from crowd.node.renamed_fields import find_misfits
from crowd.node.renamed_senders import Sender, find_changed_senders
from crowd.node.restricting_edits import RestrictingEdit, find_restricting_edits
from crowd.node.route_edits import PRODUCER, UNKNOWN_VALUE
from crowd.node.route_warnings import abbreviate_names
from crowd.node.selector_edits import ID_REMEDY, ORDER_REMEDY, TRANSFORM_REMEDY
from crowd.node.stale_filters import StaleName, find_stale_filters, find_stale_names
from crowd.node.stale_selectors import StaleSelector, find_stale_selectors
from crowd.node.stale_transforms import find_stale_transforms
from crowd.node.unapplied_tables import AdoptedSelector, find_adopted_selectors
from crowd.node.undefined_producers import SIMILAR_KEY_REMEDY, find_misspelled_keys
from crowd.node.undone_commands import extended_subscriptions, undone_options
from crowd.node.unset_variables import find_variables_set_elsewhere
from crowd.node.variable_edits import MisreadRoute, find_misread_routes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.node.config_record import ConfigRecord, FileDigests
    from crowd.node.route_edits import Bypass

_WITHOUT_RECORD: Final = (
    "this node has no record of the previous authentication and `bulk` settings. Start it with the previous file, "
    "and then reload. Or load the file on a member that has kept its disk, if there is one"
)
_APPLIES_LATER: Final = (
    ". Once this reason ends, the loaded file applies without another reload. To withdraw it, restore the "
    "previous file and reload"
)


class Objection(NamedTuple):
    """One reason. The node responds 503 on `paths`, whatever the file's tables promise."""

    cause: str
    remedy: str
    paths: frozenset[str] = frozenset()
    awaited: Mapping[str, int] = {}
    """By consumer, the position at which its deliveries may end the objection."""
    ends_with_rollout: bool = False
    """Whether it can end once every member runs the file."""
    awaited_letter: DeadLetterEntry | None = None
    """The dead letter whose removal or next state may end it."""

    def may_have_ended(self, ledger: Ledger) -> bool:
        if letter := self.awaited_letter:
            letters = ledger.dead_letters
            return letter.number not in letters or letters[letter.number].state != letter.state
        return any(
            (consumer := ledger.consumer_id(name)) is None
            or ledger.delivery_watermark(consumer) >= position
            for name, position in self.awaited.items()
        )

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}"


def find_objections(
    config: Configuration,
    ledger: Ledger,
    record: ConfigRecord,
    since_logged: Sequence[FileDigests],
    now: Moment,
    *,
    is_delivering: bool,
    is_meant_for_backlog: bool,
) -> Iterator[Objection]:
    """Yield the reasons to withhold `config`. The ledger must have caught up with the cluster."""
    for variable in find_variables_set_elsewhere(config, ledger, record.files):
        yield Objection(variable.cause, variable.remedy, frozenset(x.path for x in config.routes))
    by_consumer: dict[str, list[Bypass]] = {}
    for each in unconfirmed_bypasses(config, ledger, record):
        by_consumer.setdefault(each.consumer, []).append(each)
    for name, bypasses in by_consumer.items():
        removal = f". If the consumer is obsolete, run `crowd consumer remove {name}` instead"
        if has_successor(name, config, ledger):
            removal = ""  # the destination would miss what arrives until the new name exists
        yield Objection(
            str(bypasses[0]),
            "if this file is outdated, load the current one. Otherwise first give every member its "
            f"previous file with the table from `crowd consumer show {name}`, and then edit that table "
            f"together with the routes, and rename it only in a later edit{removal}",
            frozenset(each.path for each in bypasses),
        )
    yield from _undoing_objections(config, ledger, record, since_logged)
    yield from _rename_objections(config, ledger, since_logged[0])
    yield from deleted_table_objections(config, ledger, record.files)
    for x in misreadings_by_file(config, ledger, record.files):
        yield Objection(x.cause, x.remedy, x.paths, x.awaited, awaited_letter=x.letter)
    if outdated := selection_outdated_by_file(config, ledger, since_logged):
        yield _outdated_selection_objection(outdated)
    for name, path in dict(extended_subscriptions(config, ledger)).items():
        yield Objection(
            f"consumer {name} would receive the new route {path}, although a command limited its routes",
            f"copy `routes` from `crowd consumer show {name}` into the table, add any new route "
            "that it should receive, and reload",
        )
    yield from map(_exposure_objection, find_exposures(config, ledger, record.files, since_logged))
    misread = find_misread_routes(config, ledger, record.files, since_logged)
    yield from map(_misreading_objection, misread)
    for member, bypass in find_missed_routes(config, ledger, record.files):
        yield Objection(
            f"member {member} has newer routes or producers, where {bypass}",
            f"make this edit in the file of {member}, and reload that member first",
        )
    for member, bypass in find_early_exclusions(config, ledger, record.files):
        yield Objection(
            f"consumer {bypass.consumer} would get excluded messages of {bypass.path}, because member "
            f"{member} may differ in {bypass.filtered_value} that its `exclude` reads",
            "give every member these routes and producers first, and subscribe the consumer in a later edit",
        )
    yield from filter_objections(config, ledger, compared_routes(config, ledger, record))
    yield from map(_adoption_objection, find_adopted_selectors(config, ledger, record.files))
    yield from map(_other_name_objection, find_early_names(config, ledger, record.files))
    yield from stale_value_objections(config, ledger, record.files)
    yield from map(_restriction_objection, find_restricting_edits(config, ledger, record.files))
    for path, cause, remedy in _mismatches(config, ledger, record.files):
        yield Objection(
            cause,
            f"if this file is outdated, load the current one. Otherwise {remedy}",
            frozenset({path}),
        )
    for discard in find_discards(config, ledger, since_logged, now):
        # An edit after a restore may be an outdated file. It may omit parts, which can end an exposure.
        is_meant = is_meant_for_backlog and all(omits_parts([each]) for each in discard.options)
        if discard.letter or not is_meant:
            yield _discard_objection(discard, is_delivering=is_delivering)


def _undoing_objections(
    config: Configuration, ledger: Ledger, record: ConfigRecord, since_logged: Sequence[FileDigests]
) -> Iterator[Objection]:
    for name, keys in undone_options(config, ledger, record.files, since_logged):
        yield Objection(
            f"the edited table of consumer {name} would also undo a change that was made outside "
            f"this file: {', '.join(keys)}",
            f"to keep that change, copy it from `crowd consumer show {name}` into the table, and "
            "reload before you edit that option again. To replace it, first load this file on a member "
            "whose file has the change, or run `crowd consumer apply --force` with the table",
        )
    for name, gained in find_omitted_routes(config, ledger, record):
        yield Objection(omission_cause(name, gained), OMISSION_REMEDY)
    if record.predecessor:
        yield from earlier_table_objections(config, ledger, record.files, since_logged)
    recreated = find_recreated_for_all_routes(config, ledger, since_logged)
    if recreated and (paths := routes_of_other_members(config, ledger)):
        yield Objection(
            f"the removed consumer {abbreviate_names(recreated)} would return, and receive {abbreviate_names(paths)} from "
            "the other members, because its table has no `routes`",
            "if this file is outdated, load the current one. Otherwise list the `routes` that it may receive, "
            "or first give every member this file without that table",
            frozenset(paths),
            ends_with_rollout=True,
        )


def earlier_table_objections(
    config: Configuration,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
    since_logged: Sequence[FileDigests],
) -> Iterator[Objection]:
    """Yield those to the first file after a restore or recovery. `ledger` may be the old cluster's."""
    return map(_rollback_objection, edits_to_earlier_tables(config, ledger, recorded, since_logged))


def startup_objections(
    config: Configuration,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
    since_logged: Sequence[FileDigests],
) -> Iterator[Objection]:
    """Yield those that a reload of the same file would not meet."""
    tables = {each.name: each for each in config.consumers}
    for each in edits_to_earlier_tables(config, ledger, recorded, since_logged):
        if is_unrecognized_rollback(tables[each.consumer], config.node.name, ledger, recorded):
            yield _rollback_objection(each)


def _rollback_objection(table: EarlierTable) -> Objection:
    current = f"copy the table from `crowd consumer show {table.consumer}`"
    return Objection(
        str(table),
        f"if this file is outdated, load the current one, or {current if table.options else 'delete the table'}. "
        "If the rollback is meant, run `crowd consumer apply` with a file that has only that table",
    )


def deleted_table_objections(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Objection]:
    for name, paths in find_routes_for_deleted_tables(config, ledger, recorded):
        yield Objection(
            f"consumer {name} would receive the new route {abbreviate_names(paths)}: its table was deleted, "
            "but it delivers until it is removed",
            _deleted_table_remedy(name),
            frozenset(paths),
        )
    for name, path in find_chains_of_deleted_tables(config, ledger, recorded):
        yield Objection(
            f"this file removes {path}, or edits what its consumers read, but has no table for consumer {name}, which may still deliver there in the old form",
            f"make that edit with the table from `crowd consumer show {name}`, and rename or delete it in a later one; or first run `crowd consumer remove {name}`",
            frozenset({path}),
        )
    for name, path in find_relaxed_for_deleted_tables(config, ledger, recorded):
        yield Objection(
            f"this file may admit more on {path}, and has no table for consumer {name}, which would still get those requests",
            _deleted_table_remedy(name),
            frozenset({path}),
        )


def _deleted_table_remedy(name: str) -> str:
    return (
        f"first load a file without any route or key that only it serves, and run `crowd consumer remove {name}`. If it should receive those requests, "
        f"add the table from `crowd consumer show {name}` to this file"
    )


def _rename_objections(
    config: Configuration, ledger: Ledger, baseline: FileDigests
) -> Iterator[Objection]:
    for old, new, keys in find_outdated_renames(config, ledger, baseline):
        yield Objection(
            f"consumer {new} may replace {old}, but lacks a change that was made outside this file: {', '.join(keys)}",
            f"if it is the same consumer, copy that change from `crowd consumer show {old}` into the table, "
            "but do not merge tables if that would apply to another one's messages. "
            "Otherwise first run `crowd consumer apply` with the new table",
        )
    for old, new in find_reused_names(config, ledger, baseline):
        yield Objection(
            f"consumer {new} takes the destination of {old}, while {old} gets another one. Pending messages "
            f"and dead letters stay with the name, so those of {old} would reach its new destination",
            REUSED_NAME_REMEDY,
        )
    for old, new, path in find_renamed_with_routes(config, ledger):
        yield Objection(
            f"the new consumer {new} has the destination of {old}, but not its route {path}, which other members "
            "still store, so a key's messages could be reordered",
            RENAME_REMEDY,
        )


def filter_objections(
    config: Configuration, ledger: Ledger, routes: ComparedRoutes | None
) -> Iterator[Objection]:
    if routes is None:
        return
    for key, bypasses in find_stale_filters(config, ledger, routes):
        yield _stale_filter_objection(key, bypasses)
    yield from map(_stale_name_objection, find_stale_names(config, ledger, routes))
    for name, sender in find_changed_senders(config, ledger, routes):
        yield _sender_objection(name, sender)
    for name, producers in find_undefined_replacements(config, ledger):
        quoted = abbreviate_names([f'"{each}"' for each in producers])
        yield Objection(
            f"consumer {name} would misspell or replace a producer in its `filter` or `exclude` with {quoted}, which "
            "matches no producer on its routes in this file, so messages could be dropped or exposed",
            "check the spelling. To rename a producer, list both names until every member has the renamed key. "
            "If it is another producer, first add its key, or run `crowd consumer apply --force` with the table",
        )
    for each in find_misspelled_keys(config, ledger, routes):
        yield Objection(str(each), SIMILAR_KEY_REMEDY)


def stale_value_objections(
    config: Configuration, ledger: Ledger, files: Sequence[FileDigests]
) -> Iterator[Objection]:
    """Yield those about ``idempotency``, ``order`` and ``transform``. `ledger` may be a backup's."""
    yield from map(_selector_objection, find_stale_selectors(config, ledger, files))
    for path, selector, name, _ in find_stale_transforms(config, ledger, files):
        yield Objection(
            f"consumer {name} could lose fields: its `transform` reads {selector}, and this file changes `bulk` on {path}",
            f"if this file is outdated, load the current one. Otherwise {TRANSFORM_REMEDY}",
            frozenset({path}),
        )


def lost_edit_objection(name: str) -> Objection:
    return Objection(lost_edit_cause(name), lost_edit_remedy(name))


def _outdated_selection_objection(selection: OutdatedSelection) -> Objection:
    name = selection.consumer
    return Objection(
        f"this edit {selection.cause('this file')}",
        f"copy the table from `crowd consumer show {name}` into the file, or delete it if the consumer was removed, "
        "and check the result. To put the file's table in force instead, first run `crowd consumer apply` with it",
    )


def _discard_objection(discard: Discard, *, is_delivering: bool) -> Objection:
    name, keys = discard.consumer, ", ".join(discard.options)
    command = "If the change is meant for them, run `crowd consumer apply` with the table, and then load the file"
    if "forward_headers" in discard.options:
        command += ". A queue or table gets only the headers in `forward_headers`. To keep its default, list Content-Type and no `ce-` header"
    if discard.letter:
        state = "pending" if discard.letter.target else discard.letter.state
        kind = "unconfirmed copies" if state == "unconfirmed" else "dead letters"
        effect = (
            "could discard"
            if discards_at_delivery(discard.options)
            else "would delete within a day"
        )
        effect = "would send incomplete" if omits_parts(discard.options) else effect
        return Objection(
            f"consumer {name} has {kind} that its new {keys} {effect}",
            f"deliver or purge them first; `crowd dlq` selects them with --state {state}. {command}",
            awaited_letter=discard.letter,
        )
    remedy = (
        "wait until they are delivered; if they go to a route that this node refuses, restore the previous file first"
        if is_delivering
        else "restore the previous table, and reload"
    )
    return Objection(
        f"consumer {name} has a backlog, and its new {keys} could discard those messages or parts of them",
        f"{remedy}. {command}",
        awaited={name: discard.position},
    )


def _mismatches(
    config: Configuration, ledger: Ledger, files: Sequence[FileDigests]
) -> Iterator[tuple[str, str, str]]:
    """Yield each route that no longer fits a consumer, with the cause and the remedy."""
    for name, path in find_relaxing_edits(config, ledger, files):
        cause = f"this file admits more on {path} and takes it from consumer {name}, which would still get those requests"
        yield path, cause, RELAXATION_REMEDY
    for name, old_path, path in find_widened_consumers(config, ledger, files):
        cause = f"consumer {name} has a table that is not in this file, and would get the requests of {old_path}, which move to {path}"
        yield path, cause, OUTSIDE_TABLE_REMEDY
    for name, path in find_partial_rollbacks(config, ledger, files):
        cause = f"this file restores earlier checks on {path}, but not the later table of consumer {name}, which could expose or drop those requests, or lose their fields"
        yield path, cause, OUTSIDE_TABLE_REMEDY
    for each in find_misfits(config, ledger, files):
        yield each.path, str(each), each.remedy


def _restriction_objection(edit: RestrictingEdit) -> Objection:
    messages = (
        f"the last accepted file of {abbreviate_names(edit.members)} admits"
        if edit.members
        else "is in its backlog"
    )
    effect = "has a new table, which could expose, alter, reorder or discard some"
    remedy = (
        "first give every member a file that changes only the route, and wait until the earlier messages are "
        "delivered. If the table fits them"
    )
    if edit.omits_fields:
        effect = "has a new `transform`, which could omit fields"
        remedy = (
            "let `transform` read both the old and the new fields, until every member has the route and the "
            "earlier messages are delivered; but give another content type its own route and consumer. If it fits them"
        )
    subject, remedy = "this file restricts", f"{remedy}, change it in an earlier edit, or"
    if edit.is_rolled_out:
        subject = "an earlier edit restricted"
        remedy = "wait until the messages from before that edit are delivered. If the table fits them, as when the consumer has only moved,"
    return Objection(
        f"{subject} {edit.old_path} by {', '.join(edit.options)}, but consumer {edit.consumer} {effect} of what {messages}",
        f"{remedy} first run `crowd consumer apply --force` with its table",
        edit.paths,
        edit.awaited,
        ends_with_rollout=True,
    )


def _selector_objection(stale: StaleSelector) -> Objection:
    path, selector, consumer, awaited = stale
    if awaited:
        cause = f"consumer {consumer} is ordered by {selector}, which differs on its new route {path}, so those messages could overtake its backlog"
        remedy = f"wait until the backlog is delivered, or {ORDER_REMEDY}"
        return Objection(cause, remedy, frozenset({path}), awaited)
    if consumer:
        cause = f"consumer {consumer} is ordered by {selector}, which this file changes on {path}, so messages could be reordered"
        return Objection(cause, ORDER_REMEDY, frozenset({path}))
    cause = (
        f"route {path} deduplicates by {selector}, and with this file's `bulk` or authentication, "
        "different events could have the same ID and be discarded"
    )
    return Objection(cause, ID_REMEDY, frozenset({path}))


def _adoption_objection(adopted: AdoptedSelector) -> Objection:
    return Objection(
        adopted.describe("this file"),
        "to keep the definition, also use the routes that it was written for. Otherwise adapt the table to this file's routes, "
        "and run `crowd consumer apply` with it. If the definition fits them as it is, first run `crowd consumer apply --force` with the table from `crowd consumer show`",
        adopted.paths,
    )


def _other_name_objection(sender: OtherName) -> Objection:
    return Objection(
        f"member {sender.member} may store producer {sender.name} as {sender.other} on {sender.path}, "
        f"and the filter of consumer {sender.consumer} has only one of these names",
        "if they are the same sender, list both, or wait until every member has the rename. If not, "
        f"keep the key of {sender.other}, add {sender.name} together with the filter, and remove {sender.other} in a later edit",
    )


def _sender_objection(consumer: str, sender: Sender) -> Objection:
    name = (
        "keeps its name"
        if sender.new == (sender.old,)
        else f"may become {abbreviate_names(sender.new)}"
    )
    return Objection(
        f"producer {sender.old} {name} on {sender.path}, and consumer {consumer} would gain or lose its messages",
        "check the names in `filter` and `exclude`, and rename a producer on all its routes. If the result "
        "is intended, rename producers in one edit, and change what the consumer selects in another",
        frozenset({sender.path}),
    )


def _stale_name_objection(name: StaleName) -> Objection:
    if not name.new:
        return Objection(
            f"route {name.path} would accept every request without a producer's name, and the filter of consumer {name.consumer} has {name.old}",
            f"to revoke {name.old}, remove the route or replace its key. Remove it from the filter only if the route is meant to be open",
            frozenset({name.path}),
        )
    cause = f"producer {name.old} may become {name.new} on {name.path}, but the filter of consumer {name.consumer}"
    if name.is_reused:
        cause += f" now selects {name.old}, under which its messages are still stored"
        remedy = f"rename it on every member first, and select {name.old} in a later edit"
    else:
        cause += " has only the old name"
        if (
            not name.has_record
        ):  # `new` is any of the route's producers, so it must not be suggested
            cause = f"the filter of consumer {name.consumer} has producer {name.old}, which this file may have renamed on {name.path}"
        remedy = f"if {name.old} is revoked, remove it from `filter` and `exclude`; if it is renamed, add its new name there"
    if not name.has_record:
        remedy += f". Otherwise: {_WITHOUT_RECORD}"
    return Objection(cause, remedy, frozenset({name.path}))


def _stale_filter_objection(key: str, bypasses: Sequence[Bypass]) -> Objection:
    remedy = (
        f"keep the value that it reads, adapt its `{key}` in the same edit, or leave the route out "
        f"of its `routes`. If the result is intended, confirm it by adding an unused value to its `{key}`"
    )
    if bypasses[0].filtered_value == PRODUCER:
        remedy = (
            f"first give its `{key}` both the old and the new name of a renamed producer, or neither. "
            "To revoke a producer, add no key in the same edit"
        )
    if bypasses[0].filtered_value == UNKNOWN_VALUE:
        remedy = _WITHOUT_RECORD
    paths = frozenset(each.path for each in bypasses)
    return Objection(f"{bypasses[0]}, and its `{key}` is unchanged", remedy, paths)


def _exposure_objection(exposure: Exposure) -> Objection:
    name, reason = exposure.consumer, "the last accepted file of another member subscribes it"
    if exposure.awaited:
        reason = f"they are in the backlog of {abbreviate_names(sorted(exposure.awaited))}"
    return Objection(
        f"consumer {name} still gets messages of {abbreviate_names(exposure.paths)}, because {reason}, "
        f"and this file could lose or expose them by changing {exposure.change}",
        "if the change may apply to them, make it first on a node whose file has the route and no more specific one, or with "
        f"`crowd consumer apply` and the table from `crowd consumer show {name}`. Otherwise give every member a "
        "file that only takes the route, wait until those messages are delivered, and replay or purge "
        "their dead letters",
        frozenset(exposure.paths),
        exposure.awaited,
    )


def _misreading_objection(route: MisreadRoute) -> Objection:
    return Objection(
        f"consumer {route.consumer} still gets messages of {route.path}, where its new `{route.option}` "
        f"would read no value, or another one, for path:{route.variable}",
        "keep the variable's name. Or keep that route in the file, and give the variable one new name "
        "in all routes, which they have not used for another segment. If the change is intended, first add "
        "any new route to the previous file and table, and then change the option with `crowd consumer apply`",
        frozenset({route.path}),
        route.awaited,
    )


def withheld_file_warning(node: str, objection: Objection) -> ConfigWarning:
    is_waiting = objection.awaited or objection.awaited_letter or objection.ends_with_rollout
    return ConfigWarning(
        WarningKind.FILE_WITHHELD,
        "A node's file would bypass a consumer, undo a command, or expose or discard messages",
        f"node {node} withholds its file: {objection.cause}",
        objection.remedy + (_APPLIES_LATER if is_waiting else ""),
    )
