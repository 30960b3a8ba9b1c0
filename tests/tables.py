"""Generates the tables of commands and metrics in docs/ from the code.

    python -m tests.tables

A table is identified by its header row. Each `## crowd COMMAND` section of commands.md has a table
with the `--help` text; options shared by many commands appear once, before those sections. All
other text is handwritten and preserved. `tests/unit/test_tables.py` checks that the pages are
current.
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from crowd.cli import COMMANDS, arguments, build_parser
from crowd.model.metrics import METRICS, MetricType

REFERENCE = Path(__file__).parents[1] / "docs/reference"
COMMAND_HEAD = "| command or option | description |\n|---|---|\n"
METRIC_TABLE = re.compile(r"^(\| metric \|.*\n\|---\|---\|\n)(?:\|.*\n)*", re.MULTILINE)
ENGINE = re.compile(
    "crowd_(checkpoint|journal|letters_|log_|raft|released|replication|scrub|snapshot|worker_)"
)
"""Prefixes of the log and engine metrics, which have their own table."""


def verbs_of(command):
    """Return a command's subcommand parsers by name, or the command itself under the name ""."""
    for action in command._actions:
        if isinstance(action, argparse._SubParsersAction):
            return action.choices
    return {"": command}


def options_of(command):
    """Map the syntax of each option and argument, except `--help`, to its help text."""
    form = command._get_formatter()
    typed = {}
    for action in command._actions:
        if isinstance(action, argparse._SubParsersAction | argparse._HelpAction):
            continue
        if action.help == argparse.SUPPRESS:  # an older name, listed in older-names.md
            continue
        names = form._format_action_invocation(action)
        if len(action.option_strings) > 1 and action.nargs != 0:  # argparse omits the repeats
            value = form._format_args(action, action.dest.upper())
            names = ", ".join(f"{option} {value}" for option in action.option_strings)
        typed[names] = (action.help or "") % vars(action)
    return typed


def shared_options():
    """Return the options shared by many commands as (syntax, help) pairs."""
    shown, changing = arguments.CommandParser(), arguments.CommandParser()
    shown.add_connection_options()
    shown.add_output_options()
    changing.add_wait_options()
    changing.add_yes_option()
    return [*options_of(shown).items(), *options_of(changing).items()]


def command_rows(name):
    """Return a command's table rows: its subcommands, then the options that are not shared."""
    verbs = verbs_of(verbs_of(build_parser(name))[name])
    options = {}
    for verb, command in verbs.items():
        for option in options_of(command).items():
            if option[1] and option not in shared_options():
                options.setdefault(option, []).append(verb)
    rows = [(usage_of(command), command.description) for command in verbs.values()]
    for (typed, words), where in options.items():
        scope = "" if len(where) == len(verbs) else f" ({', '.join(f'`{verb}`' for verb in where)})"
        rows.append((f"`{typed}`{scope}", words))
    return "".join(f"| {typed} | {words} |\n" for typed, words in rows)


def usage_of(command):
    """Return a command's usage line without its options."""
    form = command._get_formatter()
    given = [action for action in command._actions if not action.option_strings]
    words = [form._format_args(action, action.dest) for action in given]
    return f"`{' '.join([command.prog, *words])}`"


def render_commands(page):
    """Return commands.md with its tables regenerated."""
    for name in COMMANDS:
        section = re.compile(
            rf"(^## `crowd {name}\b(?:(?!^## ).*\n)*?{re.escape(COMMAND_HEAD)})(?:\|.*\n)*",
            re.MULTILINE,
        )
        page = section.sub(lambda found, name=name: found[1] + command_rows(name), page)
    return page


def metric_rows(*, of_engine):
    return "".join(
        f"| `{metric.name}{'{' * bool(metric.labels)}{', '.join(metric.labels)}{'}' * bool(metric.labels)}`"
        f"{' (histogram)' * (metric.type is MetricType.HISTOGRAM)} | {metric.help} |\n"
        for metric in METRICS
        if bool(ENGINE.match(metric.name)) == of_engine
    )


def render_metrics(page):
    """Return metrics.md with its two tables regenerated."""
    before, head, between, engine_head, after = METRIC_TABLE.split(page)
    general, engine = metric_rows(of_engine=False), metric_rows(of_engine=True)
    return before + head + general + between + engine_head + engine + after


PAGES = {"commands.md": render_commands, "metrics.md": render_metrics}

if __name__ == "__main__":
    for name, written in PAGES.items():
        page = REFERENCE / name
        page.write_text(written(page.read_text("utf-8")), "utf-8")
