"""Finds the file with which a member's new file is compared, and its routes. No I/O.

A node's record has the routes of its own files. For any other file, the ledger has only digests.
A restore or recovery deletes even those, so the command keeps a *predecessor* in the node's record.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.config.file_hash import digest_message_shape
from crowd.ledger.producer_names import LAST_MEMBER
from crowd.ledger.revisions import consumer_label, digest_consumer, route_label
from crowd.ledger.route_checks import RouteChecks
from crowd.model.route_overlap import OverlapIndex
from crowd.node.config_edits import consumers_in_force
from crowd.node.config_record import FileDigests, MessageShape, RouteShape
from crowd.node.route_edits import route_shapes

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.command import Credentials, Layout

UNKNOWN_FILE: Final = FileDigests(b"", {})


def logged_file(node: str, ledger: Ledger, recorded: Sequence[FileDigests]) -> FileDigests | None:
    """Return the file that a member last logged. A new member continues the current one."""
    if node not in ledger.config_hash_by_node:
        node = current_member(ledger)
    for each in recorded:
        if each.file_hash == ledger.config_hash_by_node.get(node):
            return each
    files = ledger.revisions.files
    if (file := files.get(node) or files.get(current_member(ledger))) is None:
        return None
    return FileDigests(file.file_hash, dict(file.tables), message_shape=file.message_shape)


def edited_consumers(config: Configuration, ledger: Ledger) -> set[str]:
    """Return the names of the tables that differ from the node's logged file."""
    logged = ledger.revisions.digests_of(config.node.name)
    return {
        x.name for x in config.consumers if logged.get(consumer_label(x.name)) != digest_consumer(x)
    }


def is_accepted_file(config: Configuration, ledger: Ledger) -> bool:
    """Return whether a member has logged this file, so that it has passed the checks of an edit."""
    accepted = {*ledger.revisions.history, *ledger.config_hash_by_node.values()}
    return not accepted.isdisjoint({config.file_hash, config.legacy_file_hash})


def is_file_in_force(config: Configuration, ledger: Ledger) -> bool:
    """Return whether this node only follows a member that has put the file in force."""
    hashes, in_force = ledger.config_hash_by_node, ledger.revisions.in_force
    accepted = {in_force.file_hash} if in_force else hashes.values()
    return config.file_hash in accepted or config.legacy_file_hash in accepted


def replaces_or_joins(node: str, ledger: Ledger) -> bool:
    """Return False for the first file of a new cluster's founder, which may differ from the others'."""
    if node in ledger.config_hash_by_node:
        return node in ledger.revisions.files
    return ledger.is_added_or_restored(node)


def replaced_member(node: str, ledger: Ledger) -> str:
    """Return the member whose layouts a file replaces. After a restore, that is one of the old cluster."""
    if ledger.revisions.files:
        return node if node in ledger.revisions.files else current_member(ledger)
    former = {name for each in ledger.route_layouts.uses for name in each.members}
    return node if node in former else min(former, default="")


def replaced_credentials(node: str, ledger: Ledger) -> Credentials:
    member = replaced_member(node, ledger) if ledger.revisions.files else LAST_MEMBER
    return ledger.producer_names.of_member(member)


def awaits_first_file(ledger: Ledger) -> bool:
    """Return whether the cluster was restored or recovered, and has accepted no file since."""
    return bool(ledger.ids.origins) and not ledger.config_hash_by_node


def is_first_file(node: str, ledger: Ledger, predecessor: FileDigests | None) -> bool:
    """Return whether a member's file is compared with the cluster from before a restore or recovery."""
    if not ledger.ids.origins or node in ledger.config_hash_by_node:
        return False
    # A founder without a predecessor was restored by an older release, which checked nothing.
    is_founder = [name for name, each in ledger.members.items() if each.is_voter] == [node]
    return predecessor is not None or (awaits_first_file(ledger) and not is_founder)


def replaced_layouts(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> tuple[dict[str, Layout], dict[str, RouteShape]]:
    """Return the layouts of `replaced_member`, and its routes."""
    node = config.node.name
    layouts = dict(ledger.route_layouts.of_member(replaced_member(node, ledger)))
    file = logged_file(node, ledger, recorded)
    if file and layouts.keys() == {path for path, each in file.routes.items() if each.is_stored}:
        return layouts, file.routes
    return layouts, {path: RouteShape.of(ledger.routes[path].definition) for path in layouts}


def replaced_checks(config: Configuration, ledger: Ledger) -> RouteChecks:
    """Return those of `replaced_member`. Below log format 6, they are empty."""
    layouts = dict(ledger.route_layouts.of_member(replaced_member(config.node.name, ledger)))
    return RouteChecks(layouts, replaced_credentials(config.node.name, ledger))


def replaced_paths(config: Configuration, ledger: Ledger) -> set[str]:
    """Return the stored routes of the file that `config` replaces; if that is unknown, all known ones."""
    if file := ledger.promises.files.get(config.node.name):
        return {path for path, route in ledger.routes.items() if file.stored >> route.id & 1}
    return {*(replaced_checks(config, ledger).layouts or ledger.routes)}


def current_member(ledger: Ledger) -> str:
    """Return a member with the revision in force, or else the newest one; "" if none has any."""
    revisions = ledger.revisions

    def rank(node: str) -> tuple[bool, int]:
        revision = revisions.history[revisions.files[node].file_hash]
        return revision == revisions.in_force, revision.number

    return max(revisions.files, key=rank, default="")


def predecessor_of(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> FileDigests:
    """Return the file of an old cluster that `config` replaces, or `UNKNOWN_FILE`."""
    file = logged_file(current_member(ledger) or config.node.name, ledger, recorded)
    if not {config.file_hash, config.legacy_file_hash} & {*ledger.config_hash_by_node.values()}:
        return file or UNKNOWN_FILE
    if file is None:
        return FileDigests(config.file_hash, {}, routes=route_shapes(config))
    # A member served this file beside the other one, so its separate routes are not new names.
    shapes = shapes_of(file, config, ledger)
    index = OverlapIndex(shapes)
    separate = {x: each for x, each in route_shapes(config).items() if not index.overlapping(x)}
    return replace(file, routes=shapes | separate)


def knows_message_shape(file: FileDigests, recorded: Sequence[FileDigests]) -> bool:
    """Return False for a record of 0.4.0, after which every edit would seem to add authentication."""
    return file.kept_keys is not None or file not in recorded


def keeps_message_shape(file: FileDigests, config: Configuration) -> bool:
    """Return whether the routes of `file` have the same authentication and ``bulk`` in `config`."""
    shared = tuple(each for each in config.policies if route_label(each.path) in file.tables)
    return file.message_shape == digest_message_shape(shared)


def shapes_of(file: FileDigests, config: Configuration, ledger: Ledger) -> dict[str, RouteShape]:
    """Return the routes of a file. Estimate them from `config` if only digests are left."""
    if file.routes:
        return file.routes
    own = route_shapes(config)
    shapes = {path: each for path, each in own.items() if not each.is_stored}
    is_unchanged = keeps_message_shape(file, config)
    for path, route in ledger.routes.items():
        if route_label(path) not in file.tables:
            continue
        message = None if file.message_shape else MessageShape()
        if is_unchanged:
            message = own[path].message if path in own else MessageShape()
        shapes[path] = RouteShape.of(route.definition, message)
    return shapes


def replaced_shapes(
    file: FileDigests, config: Configuration, ledger: Ledger
) -> dict[str, RouteShape]:
    """Return the routes of `file` that `config` replaces. A new member may serve different ones."""
    shapes, revisions = shapes_of(file, config, ledger), ledger.revisions
    if config.node.name in ledger.config_hash_by_node:
        return shapes
    expected = set[str]()
    is_uniform = len({*revisions.routes_digests().values()}) == 1
    if is_uniform and config.file_hash not in revisions.history:
        # It may rename a route that all members serve, and whose consumer no file shows.
        for name, each in consumers_in_force(ledger).items():
            expected.update(() if consumer_label(name) in file.tables else each.routes)
    index = OverlapIndex(route_shapes(config))
    return {x: each for x, each in shapes.items() if x in expected or index.overlapping(x)}
