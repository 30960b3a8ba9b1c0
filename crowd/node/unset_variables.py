"""Finds the environment variables that an edit introduces, and that this node lacks. No I/O.

    1. An edit replaces a consumer's URL with ``${API_URL:-http://localhost}``.
    2. Nodes a and b are restarted with the variable, and node c without it.
    3. The file of c looks like a further edit, which sends every message to the default.

Node c never had the variable, so it has lost none. If it is the first to load the file, the cluster does
not know the variable either. So a new variable may give its default only if that changes no existing table,
and no member has a value. One that the node already lacked is not new: the members' routes may differ.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.ledger.revisions import LIMITS_LABEL, consumer_label, route_label
from crowd.ledger.table_changes import sets_pace
from crowd.model.errors import ConfigurationError
from crowd.node.config_edits import digest_options, digest_table, digest_whole_routes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.environment import VariableUse
    from crowd.config.loader import Configuration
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
        f"To use its default, confirm it by writing that value in place of ${{{name}}} in the file, "
        f"or by setting {name} to it, unless it is empty"
    )


def require_no_changing_default(config: Configuration, recorded: Sequence[FileDigests]) -> None:
    if problems := tuple(find_changing_defaults(config, recorded)):
        raise ConfigurationError(problems, needs_environment=True)


def find_changing_defaults(config: Configuration, recorded: Sequence[FileDigests]) -> Iterator[str]:
    """Describe each new variable whose default is in a table that has changed since the last file."""
    if not recorded or (last := recorded[-1]).unset_variables is None:
        return  # an older release did not record which variables are new
    lacked = (name for each in recorded for name in each.unset_variables or ())
    if not (new := {*config.unset_variables}.difference(lacked, last.set_variables)):
        return
    for label, uses in _changed_tables(config, last):
        for name in sorted(new.intersection(each.name for each in uses)):
            yield (
                f"found the new environment variable {name} unset or empty, in an edit that changes {label}; "
                f"expected it to be set. {default_confirmation(name)}"
            )


def _changed_tables(
    config: Configuration, last: FileDigests
) -> Iterator[tuple[str, Sequence[VariableUse]]]:
    """Yield the existing tables with variables that differ from the `last` file in more than the pace."""
    tables = {each.name: each for each in config.consumers}
    for name, uses in config.consumer_variables:
        old, new = last.options.get(consumer_label(name)), digest_options(tables[name])
        if old and any(old.get(key) != new.get(key) and not sets_pace(key) for key in old | new):
            yield consumer_label(name), uses
    routes = digest_whole_routes(config) if config.route_variables else {}
    for path, uses in config.route_variables:
        if last.whole_routes.get(path, routes[path]) != routes[path]:
            yield route_label(path), uses
    if last.tables.get(LIMITS_LABEL) != digest_table(config.idempotency):
        yield "the idempotency limits", config.limit_variables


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


def new_default_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn of the variables that the `previous` file did not use. Their names may be misspelled."""
    if previous.unset_variables is None and previous.file_hash == config.file_hash:
        return  # an upgrade
    known = {*(previous.unset_variables or ()), *previous.set_variables}
    for name in sorted({each.name for each in config.variables if each.is_default} - known):
        yield (
            f"the file now uses the default of ${{{name}}}, because {name} is unset or empty. If that is not "
            "meant, set it and restart the node. A node refuses the file if another member's already has a value"
        )
