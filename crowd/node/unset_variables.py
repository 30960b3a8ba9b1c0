"""Finds the environment variables that an edit introduces, and that this node lacks. No I/O.

    1. An edit replaces a consumer's URL with ``${API_URL:-http://localhost}``.
    2. Nodes a and b are restarted with the variable, and node c without it.
    3. The file of c looks like a further edit, which sends every message to the default.

Node c never had the variable, so `crowd.node.startup_refusals` finds no loss. A variable that its logged
file already lacked is not new: the members' routes may differ on purpose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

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
        return (
            "set it, and restart this node. To use its default, confirm it by setting "
            f"{self.name} to that value, or by writing the value in place of ${{{self.name}}} in the file"
        )

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}"


def members_by_set_variable(ledger: Ledger) -> dict[str, list[str]]:
    members: dict[str, list[str]] = {}
    for node, file in sorted(ledger.revisions.files.items()):
        for name in file.variables:
            members.setdefault(name, []).append(node)
    return members


def find_variables_set_elsewhere(
    config: Configuration, ledger: Ledger, recorded: Iterable[FileDigests]
) -> Iterator[VariableSetElsewhere]:
    """Yield nothing for a node's first file, which `refusals_from_ledger` compares with the one in force."""
    logged = ledger.revisions.files.get(config.node.name)
    if logged is None or logged.file_hash == config.file_hash:
        return
    earlier = (each for each in recorded if each.file_hash == logged.file_hash)
    known = {name for each in earlier for name in each.unset_variables or ()}
    members = members_by_set_variable(ledger)
    for name in config.unset_variables:
        others = [each for each in members.get(name, ()) if each != config.node.name]
        if others and name not in known:
            yield VariableSetElsewhere(name, others)


def new_default_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn of the variables that the `previous` file did not use. Their names may be misspelled."""
    if previous.unset_variables is None and previous.file_hash == config.file_hash:
        return  # an upgrade
    known = {*(previous.unset_variables or ()), *previous.set_variables}
    for name in sorted({each.name for each in config.variables if each.is_default} - known):
        yield (
            f"the file now uses the default of ${{{name}}}, because {name} is unset or empty; a node refuses "
            f"that if another member has a value. Set {name} and restart the node, to the default if that is meant"
        )
