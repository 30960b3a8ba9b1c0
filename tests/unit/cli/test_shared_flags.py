"""Flags with the same name accept the same values in every command."""

from __future__ import annotations

import argparse
from collections import defaultdict

import pytest

from crowd.cli import COMMANDS, build_parser

ID = "5f0c21aa-00000000000004d2"
SAMPLES = (
    "10:03", "2h ago", "2026-11-24", "2026-11-24T12:00:00Z", ID, "7", "0.5", "50/s", "30 per min", "5s",
    "waiting", "delivered", "rejected", "dead", "parked", "replay", "Name: value", "nonsense",
)  # fmt: skip


def flags_of(parser):
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for verb in action.choices.values():
                yield from flags_of(verb)
        elif action.option_strings and action.nargs != 0:
            yield parser.prog.removeprefix("crowd "), action


def accepts(action, text):
    try:
        value = (action.type or str)(text)
    except argparse.ArgumentTypeError, ValueError:
        return False
    return action.choices is None or value in action.choices


def accepted_values():
    """Return, by flag and by command, the samples that are accepted."""
    found = defaultdict(dict)
    for name in COMMANDS:
        for command, action in flags_of(build_parser(name)):
            values = frozenset(text for text in SAMPLES if accepts(action, text))
            found[action.option_strings[-1]][command] = values
    return found


ACCEPTED = accepted_values()


# `find --header NAME` matches any value, which a header that `load` sends cannot do.
@pytest.mark.parametrize("flag", sorted(ACCEPTED.keys() - {"--header"}))
def test_a_flag_accepts_the_same_values_in_every_command(flag):
    assert len(set(ACCEPTED[flag].values())) == 1, ACCEPTED[flag]


@pytest.mark.parametrize("flag", ["--since", "--until"])
def test_a_period_is_given_by_times_or_message_ids(flag):
    assert {"find", "replay", "dlq list", "dlq replay", "dlq purge"} <= ACCEPTED[flag].keys()
    assert {"10:03", "2h ago", "2026-11-24T12:00:00Z", ID} <= ACCEPTED[flag]["dlq list"]
    assert "nonsense" not in ACCEPTED[flag]["dlq list"]
