"""Random filters for the profile ``filters``, and an evaluation that is independent of crowd's."""

from __future__ import annotations

import json
import zlib
from fnmatch import fnmatchcase

import msgspec

TABLES = (
    None,
    None,
    {"json:/key": [0, 1, 2]},
    {"json:/key": "*"},
    {"json:/text": ["*1 *", "2*", "*ü"]},
    {"header:X-Key": [1, 3, 4]},
    {"header:X-Key": "*", "json:/key": [2, 3, 5]},
)

TENANT = "tenant"
"""The prefix of the producers that the profile ``file-tenants`` removes."""

CHARSETS = (None, "cp1252", "cp1251")

WORK_MAX = 1_500
"""The work budget in this profile, which only `expensive_body` and the search of a batch exceed."""

WORK_PER_STORED_BYTE = 24
"""Two filters on a long text take slightly more than crowd's 16, which `WORK_MAX` cannot cover."""

_EXTRA_MEMBERS = b"".join(b',"%d":0' % number for number in range(8))


def expensive_body(number, key):
    """Return valid JSON with so many members that no evaluation may split it."""
    return b'{"key": %d, "text": "%d "%b}' % (key, number, _EXTRA_MEMBERS)


def unusual_body(number, key):
    """Return a body that not every consumer can read, or None for most numbers."""
    return {
        1: b'[{"a":%d}]' % key,  # another provider's array
        3: b'{"text": "\xfc"}',  # in a character set that it does not name
        4: b'[{"key":%d}]' % key,  # grouped events
        6: b'{"b":[{"key":%d}]}' % key,  # a batch that was not split
        7: expensive_body(number, key),
    }.get(number % 11)


def is_expensive(message):
    return _EXTRA_MEMBERS in message.body


def is_unsplit_batch(message):
    return message.body.startswith(b'{"b":[')


def exceeds_work_limit_for_key(definition, message):
    return definition.order.startswith("json:") and is_expensive(message)


def with_new_filter(definition, rng):
    new = {name: json.dumps(table) for name in ("only", "unless") if (table := rng.choice(TABLES))}
    if new and (charset := CHARSETS[zlib.crc32(str(new).encode()) % len(CHARSETS)]):
        new["default_charset"] = json.dumps(charset)
    options = _options_except(definition, "only", "unless", "default_charset") | new
    return msgspec.structs.replace(definition, options=tuple(sorted(options.items())))


def without_charset(definition):
    options = _options_except(definition, "default_charset")
    return msgspec.structs.replace(definition, options=tuple(options.items()))


def _options_except(definition, *names):
    return {name: text for name, text in definition.options if name not in names}


def excludes_sender(definition, message):
    """Return whether a table of the profile ``files`` excludes the message's key, under any name."""
    is_from_hr = dict(message.headers).get(b"Crowd-Producer", b"").startswith((b"hr", b"people"))
    exclusion = dict(definition.options).get("unless", "")
    return is_from_hr and "producer" in exclusion and TENANT not in exclusion


def may_exclude_sender(definition, message, logged_names):
    """Like `excludes_sender`. A message may be any sender's if no logged file has its producer."""
    if dict(message.headers).get(b"Crowd-Producer", b"").decode() in logged_names:
        return excludes_sender(definition, message)
    return "producer" in dict(definition.options).get("unless", "")


def is_replay_of_excluded_sender(consumer, message):
    return consumer.replay_of and any(excludes_sender(x, message) for _, x in consumer.defined)


def verdict(definition, message):
    """Return ``passes``, ``excluded`` or ``unreadable``."""
    options = dict(definition.options)
    text = message.body.decode(json.loads(options.get("default_charset", '"ascii"')), "replace")
    only = _matches(options["only"], message, text, None) if "only" in options else True
    unless = _matches(options["unless"], message, text, False) if "unless" in options else False
    if only is False or unless:
        return "excluded"
    return "unreadable" if None in {only, unless} else "passes"


def _matches(table, message, text, for_foreign_array):
    """Return True, False, or None if the result depends on a body that cannot be read.

    `for_foreign_array` is a condition's result for an array in which no item has the key, and for
    an unsplit batch whose items have it.
    """
    results = set()
    for selector, patterns in json.loads(table).items():
        if header := {"header:X-Key": b"X-Key", "producer": b"Crowd-Producer"}.get(selector):
            values = [value.decode() for name, value in message.headers if name == header]
        elif is_expensive(message):
            results.add(None)
            continue
        else:
            try:
                key, parsed = selector.removeprefix("json:/"), json.loads(text)
            except ValueError:
                results.add(None)
                continue
            if isinstance(parsed, list):
                results.add(None if any(key in each for each in parsed) else for_foreign_array)
                continue
            if is_unsplit_batch(message) and key in parsed["b"][0]:
                results.add(for_foreign_array)
                continue
            if (value := parsed.get(key)) == "\N{REPLACEMENT CHARACTER}":
                results.add(None)
                continue
            values = [] if value is None else [str(value)]
        listed = patterns if isinstance(patterns, list) else [patterns]
        results.add(any(fnmatchcase(value, str(each)) for value in values for each in listed))
    return False if False in results else None if None in results else True
