"""Finds the environment variables that an edit introduces, and that this node lacks. No I/O.

    1. An edit replaces a consumer's URL with ``${API_URL:-http://localhost}``.
    2. Nodes a and b are restarted with the variable, and node c without it.
    3. The file of c looks like a further edit, which sends every message to the default.

Node c never had the variable, so it has lost none. If it is the first to load the file, the cluster does
not know the variable either. So a new variable may give its default only if that changes no existing table,
it replaces no other variable, and no member has a value. One that the node already lacked is not new: the members' routes may differ.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.codec import decode_consumer
from crowd.config.consumer_table import toml_values
from crowd.config.doubtful_routes import proxied_routes
from crowd.ledger.revisions import LIMITS_LABEL, consumer_label, route_label
from crowd.ledger.table_changes import changed_delivery_options, unsafe_among
from crowd.model.errors import ConfigurationError
from crowd.model.route_pattern import PLACEHOLDER
from crowd.node.config_edits import (
    consumers_in_force,
    digest_options,
    digest_table,
    digest_whole_routes,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.environment import VariableUse
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests


class VariableSetElsewhere(NamedTuple):
    name: str
    members: list[str]

    @property
    def cause(self) -> str:
        nodes = f"node{'s' if self.members[1:] else ''} {', '.join(self.members)}"
        return f"found the environment variable {self.name} unset or empty, but it has a value on {nodes}"

    @property
    def remedy(self) -> str:
        return f"set it, and restart this node. {default_confirmation(self.name)}"

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}"


def default_confirmation(name: str) -> str:
    return (
        "To use its default, confirm it by writing that value in place of the variable in the file, "
        f"or by keeping {name} set to it, unless it is empty"
    )


def require_no_changing_default(config: Configuration, recorded: Sequence[FileDigests]) -> None:
    if problems := tuple(find_changing_defaults(config, recorded)):
        raise ConfigurationError(problems, needs_environment=True)


def find_changing_defaults(config: Configuration, recorded: Sequence[FileDigests]) -> Iterator[str]:
    """Describe each new variable without a value that changes a table, or may be another's new name."""
    if not recorded or (last := recorded[-1]).unset_variables is None:
        return  # an older release did not record which variables are new
    lacked = (name for each in recorded for name in each.unset_variables or ())
    if not (new := {*config.unset_variables}.difference(lacked, last.set_variables)):
        return
    effects = {name: f"changes {label}" for name, label in _changed_tables(config, recorded)}
    if gone := sorted({*last.set_variables}.difference(each.name for each in config.variables)):
        effects |= dict.fromkeys(new, f"removes the variable {gone[0]}, which had a value")
    for name in sorted(new & effects.keys()):
        yield (
            f"found the new environment variable {name} unset or empty, in an edit that {effects[name]}; expected "
            f"it to be set. {default_confirmation(name)}. Once the file has that value, a later edit can add the variable"
        )


def variables_of_changed_options(
    uses: Iterable[VariableUse], changed_keys: Iterable[str], table: ConsumerSettings
) -> set[str]:
    """Return a consumer's variables without a value that are in an option with an unsafe change."""
    changed = {key.partition(".")[0] for key in unsafe_among(changed_keys, table)}
    # An option that is stored under another key counts as changed.
    unchanged = {key.partition(".")[0] for key in toml_values(table)} - changed
    return {
        each.name
        for each in uses
        if changed
        and not each.has_value
        and each.key.partition("].")[2].partition(".")[0] not in unchanged
    }


def _changed_tables(
    config: Configuration, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, str]]:
    """Yield each variable with its table, if that differs from its last version. A consumer outlives its table."""
    tables = {each.name: each for each in config.consumers}
    options = {label: each for file in recorded for label, each in file.options.items()}
    for name, uses in config.consumer_variables:
        label, new = consumer_label(name), digest_options(tables[name])
        old = options.get(label, new)
        changed = (key for key in old | new if old.get(key) != new.get(key))
        found = variables_of_changed_options(uses, changed, decode_consumer(tables[name]))
        yield from ((each, label) for each in found)
    before = {path: each for file in recorded for path, each in file.whole_routes.items()}
    after = digest_whole_routes(config) if config.route_variables else {}
    renamed = {
        PLACEHOLDER.sub("<>", each) for each in recorded[-1].whole_routes.keys() - after.keys()
    }
    for path, uses in config.route_variables:
        if before.get(path, after[path]) != after[path] or PLACEHOLDER.sub("<>", path) in renamed:
            yield from ((each.name, route_label(path)) for each in uses)
    if recorded[-1].tables.get(LIMITS_LABEL) != digest_table(config.idempotency):
        yield from ((each.name, "the idempotency limits") for each in config.limit_variables)


def find_renamed_variables(config: Configuration, ledger: Ledger) -> Iterator[str]:
    """Describe the variables without a value that may replace one of the cluster's, in a node's first file."""
    gone = ledger.revisions.set_variables.difference(each.name for each in config.variables)
    tables, in_force = {x.name: x for x in config.consumers}, consumers_in_force(ledger)
    for name, uses in config.consumer_variables if gone else ():
        changed = changed_delivery_options(in_force.get(name, tables[name]), tables[name])
        for each in sorted(
            variables_of_changed_options(uses, changed, decode_consumer(tables[name]))
        ):
            yield (
                f"found the environment variable {each} unset or empty, in a file that changes consumer {name} "
                f"and lacks the cluster's variable {min(gone)}; expected it to be set. {default_confirmation(each)}"
            )


def find_outvoted_defaults(config: Configuration, ledger: Ledger) -> Iterator[VariableSetElsewhere]:
    """Yield the variables that the cluster's first revision lacks, although a majority has them.

    The founder without them was the first to log its file, and the others' first files change no consumer.
    """
    revisions = ledger.revisions
    first = revisions.in_force
    if first is None or first.number != 1 or first.file_hash != config.file_hash:
        return
    tables = {each.name: each for each in config.consumers}
    for name, uses in config.consumer_variables:
        differing = [
            x for x in sorted(revisions.files) if revisions.differing_tables(x, [tables[name]])
        ]
        for variable in sorted({each.name for each in uses if not each.has_value}):
            members = [x for x in differing if variable in revisions.files[x].variables]
            if 2 * len(members) > len(ledger.members):
                yield VariableSetElsewhere(variable, members)


def describe_differing_variables(ledger: Ledger) -> str:
    """Name a variable that only some members' files have a value for; "" if there is none."""
    files = sorted(ledger.revisions.files.items())
    for name in sorted(ledger.revisions.set_variables):
        if 0 < len(nodes := [x for x, file in files if name in file.variables]) < len(files):
            return f"only the file of {', '.join(nodes)} has a value for the environment variable {name}"
    return ""


def find_variables_set_elsewhere(
    config: Configuration, ledger: Ledger, recorded: Iterable[FileDigests]
) -> Iterator[VariableSetElsewhere]:
    """Yield nothing for a node's first file, which `refusals_from_ledger` compares with the one in force."""
    logged = ledger.revisions.files.get(config.node.name)
    if logged is None or logged.file_hash == config.file_hash:
        return
    earlier = (each for each in recorded if each.file_hash == logged.file_hash)
    known = {name for each in earlier for name in each.unset_variables or ()}
    files = sorted(ledger.revisions.files.items())
    for name in config.unset_variables:
        others = [x for x, file in files if name in file.variables and x != config.node.name]
        if others and name not in known:
            yield VariableSetElsewhere(name, others)


def _new_unset_variables(previous: FileDigests, config: Configuration) -> set[str]:
    if previous.unset_variables is None and previous.file_hash == config.file_hash:
        return set()  # an upgrade
    known = {*(previous.unset_variables or ()), *previous.set_variables}
    return {*config.unset_variables} - known


def proxies_with_new_default(previous: FileDigests, config: Configuration) -> bool:
    """Return whether a proxied route lacks a new variable, for which another member may have a value."""
    new, proxied = _new_unset_variables(previous, config), proxied_routes(config)
    return any(
        x.name in new for path, uses in config.route_variables if path in proxied for x in uses
    )


def new_default_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn of the variables that the `previous` file did not use. Their names may be misspelled."""
    defaults = {each.name for each in config.variables if each.is_default}
    for name in sorted(defaults & _new_unset_variables(previous, config)):
        yield (
            f"the file now uses the default of ${{{name}}}, because {name} is unset or empty. If that is not "
            "meant, set it and restart the node. A node refuses the file if another member's already has a value"
        )
