"""Decides whether `crowd consumer apply` may apply a file's tables, and in which steps. No I/O.

A command overrides the members' files, and applies no routes. So it can drop messages that a reload
of the same file would keep.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.admin import REQUEST_BYTES_MAX
from crowd.model.errors import CrowdError
from crowd.node.omitted_routes import omission_cause
from crowd.node.unset_variables import default_confirmation, variables_of_changed_options

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from crowd.config.environment import VariableUse
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.command_effects import CommandEffects

_FINISH_ROLLOUT: Final = (
    "Reload every node with the intended file instead, and remove lost members. If a node withholds it, follow `crowd status`. While you replace "
    "machines, apply a table that lists both the old and the new routes and filters"
)


def describe_drop(effects: CommandEffects) -> str:
    """Return what a table drops that the definition in force keeps, or ""."""
    if effects.lost_routes:
        return f"the messages on {', '.join(effects.lost_routes)}"
    return "messages that only its old filter passes" if effects.narrows_filter else ""


def require_variables(
    table: ConsumerSettings, uses: Sequence[VariableUse], effects: CommandEffects, *, is_new: bool
) -> None:
    """Raise CrowdError if a variable that this shell lacks would change a consumer, or a member has it.

    ``--force`` does not override this, because crowd's own advice on other problems includes that flag.
    """
    if is_new:
        names = {each.name for each in uses if not each.has_value} & {*effects.set_variables}
        cause = "has a value on a member"
    else:
        names = variables_of_changed_options(uses, effects.unsafe_options, table)
        cause = "is in an option that would change"
    for name in sorted(names):
        raise CrowdError(
            f"the table of consumer {table.name} uses the environment variable {name}, which is unset or empty "
            f"in this shell, but {cause}. Nothing was changed. Set {name}. {default_confirmation(name)}"
        )


def require_no_unintended_drop(
    effects: Mapping[str, CommandEffects], *, has_routes: bool, routes_digest: str | None
) -> None:
    """Raise CrowdError if a table drops more, and may not be written for the members' files.

    `routes_digest` is that of the file, or None if its routes cannot be read.
    """
    for name, each in effects.items():
        messages, keys = describe_drop(each), ", ".join(each.unsafe_options)
        drop = f"consumer {name} would drop {messages}"
        differing = each.members_without(routes_digest or "")
        others = ", ".join(differing)
        if has_routes and others and messages:
            relation = "differ" if routes_digest else "are invalid in this shell, and so may differ"
            cause = f"this command does not apply the file's routes, which {relation} from those of {others}"
            raise _refusal(f"{drop}: {cause}", _FINISH_ROLLOUT)
        if each.in_rollout and each.narrows_filter:
            raise _refusal(f"{drop}: its last edit has not reached every member", _FINISH_ROLLOUT)
        if has_routes and each.is_outvoted and (messages or keys or each.widens_filter):
            other = f"change {keys}" if keys else "get messages that it now excludes"
            effect = drop if messages else f"consumer {name} would {other}"
            raise _refusal(
                f"{effect}: most members have another table, so this file may be outdated, or not rolled out yet",
                "Give its node the current file, or reload the other nodes with this one",
            )
        if messages and each.do_routes_differ:
            raise _refusal(
                f"{drop}: the members have different routes or producers", _FINISH_ROLLOUT
            )
        if each.undefined_producers and not each.do_routes_differ:
            raise _refusal(
                f"the filter of consumer {name} would misspell or replace a producer with "
                f"{', '.join(each.undefined_producers)}, which no member's accepted file defines on its routes",
                f"Check the spelling. {_FINISH_ROLLOUT}",
            )
        if each.alters_lost_routes:
            raise _refusal(
                f"the change of {keys} would also apply to the last messages of the routes that consumer {name} loses",
                "Take the routes first, and wait until those messages are delivered",
            )
        is_foreign = routes_digest and len(differing) == len(each.routes_digests)
        foreign_to = others if has_routes and is_foreign else ""
        _require_no_exposure(name, each, foreign_to)
        _require_same_checks(name, each, foreign_to)
        if (
            has_routes
            and others
            and not routes_digest
            and (each.sends_more or each.discarding_options)
        ):
            raise _refusal(
                f"the table of consumer {name} may rely on the file's routes, which are invalid in this shell, "
                "and so may differ from those of the members",
                "Run `crowd check` with the file, and supply the variable or file that it lacks",
            )


def _require_same_checks(name: str, each: CommandEffects, foreign_to: str) -> None:
    if each.discarding_options and (foreign_to or each.do_checks_differ):
        raise _refusal(
            f"consumer {name} could lose messages or their fields, and the members' routes differ "
            "from each other, or from those in this file",
            "Give every member the same routes first",
        )
    if each.adopted_selectors:
        raise _refusal(
            each.adopted_selectors[0],
            "Adapt the table to those routes, or give the member the routes that it was written for",
        )
    if each.schema_misfits:
        raise _refusal(
            each.schema_misfits[0],
            "Check the spelling. For a rename, keep the old name beside the new one until every member has the schema",
        )
    if each.changes_old_backlog:
        raise _refusal(
            f"the new table of consumer {name} would also apply to a backlog that was admitted before "
            "the checks or credentials of its route changed",
            "Wait until that backlog is delivered, unless the table fits it",
        )


def _require_no_exposure(name: str, each: CommandEffects, foreign_to: str) -> None:
    """`foreign_to` names the members if the file has routes, and no member has the same."""
    if each.depends_on_routes and (each.do_routes_differ or foreign_to):
        raise _refusal(
            f"the filter of consumer {name} may miss or expose messages: it reads their sender, body or "
            "path, and the members' routes or producers differ from each other, or from those in this file",
            "Give every member the same routes first, or add the table to a member's file and reload",
        )
    if each.sends_more and foreign_to:
        raise _refusal(
            f"consumer {name} may get messages that this file does not accept: this command does "
            f"not apply its routes and producers, which differ from those of {foreign_to}",
            "Reload every node with those routes first",
        )
    if each.opens_filter and (each.do_routes_differ or each.in_rollout):
        raise _refusal(
            f"consumer {name} may get messages that a member's file excludes: the table lacks an "
            "exclusion, a filter or `routes`, and the members have different routes or producers",
            "Reload every node with one file instead, or apply a table that keeps both files' limits",
        )
    if each.sends_more and each.do_checks_differ:
        raise _refusal(
            f"consumer {name} would get more of a route for which the members have different checks or "
            "credentials, including requests that some of them reject",
            "Give every member the same routes first",
        )
    if each.routes_by_omission:
        raise _refusal(
            omission_cause(name, each.routes_by_omission),
            f"This command replaces the whole table, so begin with `crowd consumer show {name}`",
        )
    if each.may_be_stale:
        raise _refusal(
            f"`exclude` of consumer {name} may be written for earlier `bulk` or authentication settings: "
            "it lacks a selector of the one in force",
            f"Compare it with `crowd consumer show {name}`, or reload the nodes with a file that has this table",
        )


def steps_without_gap(
    tables: Mapping[str, Any], effects: Mapping[str, CommandEffects], *, force: bool
) -> list[list[str]]:
    """Group the consumers by request. A message that moves between two of them must always have one.

    If any gives up messages or edits a chain, all apply in one step, so that no other command comes between them.
    In a file that is too large for that, those come last, and together.
    """

    def fits(names: Iterable[str]) -> bool:
        return len(msgspec.json.encode([tables[x] for x in names])) <= REQUEST_BYTES_MAX

    last = [name for name, each in effects.items() if each.depends_on_other_tables]
    if last and fits(effects):
        return [list(effects)]
    steps = [[name] for name in effects if name not in last]
    if len(last) > 1 and fits(last):
        return [*steps, last]
    if len(last) > 1 and not force:
        raise _refusal(
            f"the tables that give up messages or edit a chain exceed {REQUEST_BYTES_MAX:,} bytes, so a message "
            "that moves between them could reach none",
            "Reload a node with the file instead",
        )
    return steps + [[name] for name in last]


def _refusal(problem: str, advice: str) -> CrowdError:
    return CrowdError(
        f"{problem}. Nothing was changed. {advice}. To apply it although messages may be lost or exposed, pass --force"
    )
