"""A route's path pattern, such as ``/shops/<shop>/leads``: the only parser of its variables. No I/O.

The router and ``path:`` selectors both match with `RoutePattern`, so a selector can read every path
that its route accepted. The syntax, converters and precedence are those of Klein (Werkzeug):

- A trailing slash is optional, unless it follows text after a ``<path:...>`` variable.
- A final ``/<path:name>`` also matches the bare prefix, where the variable is absent. A route
  for that prefix with its slash precedes it.
- Segment by segment, literal text precedes a variable, which precedes the rest of the path.
"""

from __future__ import annotations

import re
from functools import cached_property, lru_cache
from itertools import chain, product, takewhile, zip_longest
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from werkzeug.routing import Map, parse_converter_args

from crowd.model.definition import ROUTES_MAX
from crowd.model.request_path import fold_text, normalize_path, with_one_leading_slash

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from werkzeug.routing import BaseConverter

PLACEHOLDER: Final = re.compile(r"<(?:([a-zA-Z_]\w*)(?:\(([^()<>]*)\))?:)?([a-zA-Z_]\w*)>")
"""A variable: its converter, the converter's arguments, and its name."""

_TOKEN: Final = re.compile(rf"{PLACEHOLDER.pattern}|/|[^/<]+|<")
_SESSION_ID: Final = re.compile(r";jsessionid=[^/;]*", re.IGNORECASE)
"""Servlet containers append this to a form's action. It is never part of a variable."""

_NUMBER: Final = r"[-+]?\.?\d[^/]*"
_LENIENT_REGEXES: Final = {
    "int": _NUMBER,
    "float": _NUMBER,
    "uuid": r"(?:urn:uuid:)?[{(]?[0-9a-f-]{32,36}[)}]?",
}
"""What applications accept in place of a converter's format, such as ``+7`` or ``7abc`` for 7."""

_CHARACTERS: Final = {"int": r"\d", "float": r"[\d.]", "uuid": r"[-0-9a-fA-F]"}
"""Of the converters that do not accept any text."""

_SEPARATORS: Final = {"float": ".", "uuid": "-"}

Rank = tuple[Any, ...]
"""Sort key of one segment. The lower one is more specific."""

_LITERAL: Final[Rank] = (0,)
_URL_MAP: Final = Map()


class _Variable(NamedTuple):
    name: str
    converter: BaseConverter
    kind: str
    """The converter's name."""

    @property
    def lenient_regex(self) -> str:
        return _LENIENT_REGEXES.get(self.kind, self.converter.regex)

    def may_contain(self, character: str) -> bool:
        is_sign = character == "-" and getattr(self.converter, "signed", False)
        return is_sign or bool(re.fullmatch(_CHARACTERS.get(self.kind, "(?s:.)"), character))


class PatternSegment(NamedTuple):
    """One segment of a pattern. From a ``<path:...>`` variable on, the rest is a single segment."""

    tokens: tuple[str | _Variable, ...]

    @property
    def variables(self) -> list[_Variable]:
        return [each for each in self.tokens if isinstance(each, _Variable)]

    @property
    def spans_slashes(self) -> bool:
        return not all(each.converter.part_isolating for each in self.variables)

    @property
    def shape(self) -> str:
        """A text that is equal for segments that differ only in their variables' names."""
        return "".join(
            each if isinstance(each, str) else f"<{each.converter.regex}>" for each in self.tokens
        )

    @property
    def ranges(self) -> list[object]:
        """The limits of its numbers, which `shape` omits."""
        limits = "min", "max", "fixed_digits"
        return [getattr(each.converter, x, None) for each in self.variables for x in limits]

    @property
    def rank(self) -> Rank:
        """Werkzeug's weight: more and longer text comes first, and then narrower converters."""
        if not self.variables:
            return _LITERAL
        lengths = [-len(each) for each in self.tokens if isinstance(each, str) and each != "/"]
        weights = [each.converter.weight for each in self.variables]
        return (1, -len(lengths), tuple(lengths), -len(weights), tuple(weights))

    @property
    def affixes(self) -> tuple[str, ...]:
        """The literal texts at its start and its end."""
        ends = self.tokens or ("",)
        return tuple(each if isinstance(each, str) else "" for each in (ends[0], ends[-1]))

    @property
    def example(self) -> str:
        return "".join(each if isinstance(each, str) else _example(each) for each in self.tokens)

    @property
    def all_texts(self) -> list[str]:
        """Every text that it matches. Empty, unless it is a literal, or has one variable, whose converter is ``any``."""
        choices = (
            [x] if isinstance(x, str) else getattr(x.converter, "items", ()) for x in self.tokens
        )
        return [] if len(self.variables) > 1 else sorted(map("".join, product(*choices)))

    @property
    def last(self) -> PatternSegment:
        """The part after its last literal slash."""
        return PatternSegment(tuple(takewhile(lambda x: x != "/", self.tokens[::-1]))[::-1])

    def lacks_characters_of(self, other: PatternSegment) -> bool:
        """Return whether every text of `other` has a character that this cannot match."""
        texts = (x if isinstance(x, str) else _SEPARATORS.get(x.kind, "") for x in other.tokens)
        return not all(
            any(each in x if isinstance(x, str) else x.may_contain(each) for x in self.tokens)
            for each in "".join(texts)
        )

    def matches(self, text: str) -> bool:
        if not self.variables:
            return self.shape == text
        tokens = join_segments([self]).tokens
        parts = (re.escape(x) if isinstance(x, str) else f"(?:{x.converter.regex})" for x in tokens)
        return re.fullmatch("".join(parts), text) is not None


def join_segments(segments: Sequence[PatternSegment]) -> PatternSegment:
    """Join the rest of a pattern, without its trailing slash."""
    tokens = tuple(token for each in segments for token in ("/", *each.tokens))
    return PatternSegment(tokens[1 : -1 if tokens[-1] == "/" else None])


class PathRule:
    """One of the one or two forms of path that a route matches. Paths are percent-decoded."""

    def __init__(self, text: str, *, is_bare_prefix: bool = False) -> None:
        self.is_bare_prefix = is_bare_prefix
        self.segments = _parse_segments(text)
        last = self.segments[-1]
        self.has_trailing_slash = not last.tokens
        if self.has_trailing_slash:
            self.segments.pop()
        self._variables = [each for segment in self.segments for each in segment.variables]
        self.names = frozenset(each.name for each in self._variables)
        self._numbers = [each for each in self._variables if hasattr(each.converter, "min")]
        self.has_ranges = bool(self._numbers)
        body = self._regex_source(is_lenient=False)
        if not last.spans_slashes:
            body += "/?"
        elif text.endswith("/"):
            body = body[:-1] + "(?<!/)/?"
        elif body.endswith(".*?)"):
            # A final ``<path:...>`` takes the rest anyway, which a greedy match does in one step.
            body = body.removesuffix("?)") + ")"
        self.regex = re.compile(body, re.DOTALL)

    @cached_property
    def any_case_regex(self) -> re.Pattern[str]:
        return re.compile(self.regex.pattern, re.DOTALL | re.IGNORECASE)

    @cached_property
    def folded_regex(self) -> re.Pattern[str]:
        """The regular expression for the results of `request_path.folded_spellings`."""
        body = self._regex_source(is_lenient=True).removesuffix("/")
        return re.compile(body + "/?", re.DOTALL | re.IGNORECASE)

    @property
    def literal_prefix(self) -> list[str]:
        """The segments before the first that has a variable."""
        prefix = []
        for segment in self.segments:
            if segment.variables:
                break
            prefix.append(segment.shape)
        return prefix

    def accepts(self, path: str) -> bool:
        """Return whether `path` matches, with its numbers within ranges such as ``int(max=9)``."""
        if (match := self.regex.fullmatch(path)) is None:
            return False
        try:
            for each in self._numbers:
                each.converter.to_python(match[each.name])
        except ValueError:
            return False
        return True

    def _regex_source(self, *, is_lenient: bool) -> str:
        escape = (lambda text: re.escape(fold_text(text))) if is_lenient else re.escape
        source = ""
        if any(len(each.variables) > 1 for each in self.segments):
            # Variables that can overlap take quadratic time to fail, so test the final text first.
            end = [each for each in self.segments[-1].tokens if each != "/"][-1:]
            if end and isinstance(end[0], str):
                source = rf"(?=.*{escape(end[0])}/?\Z)"
        for segment in self.segments:
            source += "/"
            for token in segment.tokens:
                if isinstance(token, str):
                    source += escape(token)
                elif is_lenient:
                    source += f"(?:{token.lenient_regex})"
                else:
                    source += f"(?P<{token.name}>{token.converter.regex})"
        return source


class RoutePattern:
    """The path pattern of a route. `specificity` is lower for the more specific of two patterns.

    Two patterns have the same `shape` if they differ only in the names of their variables.
    """

    def __init__(self, text: str) -> None:
        self.rules = [PathRule(text)]
        prefix, wildcard, _ = text.rpartition("/<path:")
        if wildcard and text.endswith(">"):
            self.rules.append(PathRule(prefix + "/", is_bare_prefix=True))
        self.names = self.rules[0].names
        self.shape = PLACEHOLDER.sub(r"<\1(\2)>", text)
        self.specificity = tuple(each.rank for each in self.rules[0].segments)

    def variables(self, path: str) -> dict[str, str] | None:
        """Return the variables in a decoded `path`, or None if the router would never choose this.

        The path is read as written if possible, then normalized, and then in any letter case.
        """
        for match in self._matches(path):
            if match is not None:
                return match.groupdict()
        return None

    def covers(self, path: str) -> bool:
        """Return whether the pattern matches a decoded `path`, as written or normalized."""
        spellings = (with_one_leading_slash(path), normalize_path(path))
        return any(rule.accepts(each) for each in spellings for rule in self.rules)

    def accepting_rules(self, path: str) -> list[int]:
        """Return the indexes of the rules that match a decoded `path` as it is written."""
        written = _SESSION_ID.sub("", with_one_leading_slash(path))
        return [index for index, rule in enumerate(self.rules) if rule.accepts(written)]

    def example_path(self, other: RoutePattern | None = None) -> str:
        """Return a decoded path that the pattern matches, or that both do if they overlap."""
        own, theirs = self.rules[0].segments, other.rules[0].segments if other else []
        chosen = [
            min(filter(None, pair), key=lambda each: each.rank) for pair in zip_longest(own, theirs)
        ]
        simple = "/" + "/".join(each.example for each in chosen)
        if other is None or (self.covers(simple) and other.covers(simple)):
            return simple
        shared = "/" + "/".join(_shared_texts(own, theirs))
        return (
            shared if self.rules[0].accepts(shared) and other.rules[0].accepts(shared) else simple
        )

    def example_paths(self) -> list[str]:
        """Return `example_path`, and for a final ``<path:>`` one that is deeper than other routes."""
        short = self.example_path()
        deep = short + "/x" * 16
        return [short, deep] if self.names and self.covers(deep) else [short]

    def _matches(self, path: str) -> Iterator[re.Match[str] | None]:
        written = with_one_leading_slash(path)
        yield from (rule.regex.fullmatch(_SESSION_ID.sub("", written)) for rule in self.rules)
        spellings = (written, normalize_path(path))
        yield from (rule.regex.fullmatch(each) for each in spellings for rule in self.rules)
        yield from (
            rule.any_case_regex.fullmatch(each) for each in spellings for rule in self.rules
        )


@lru_cache(maxsize=2 * ROUTES_MAX)
def parse_route_pattern(text: str) -> RoutePattern:
    """Compile a pattern that the configuration has validated."""
    return RoutePattern(text)


def _shared_texts(own: Sequence[PatternSegment], other: Sequence[PatternSegment]) -> Iterator[str]:
    for depth, pair in enumerate(zip(own, other, strict=False)):
        is_rest = any(each.spans_slashes for each in pair)
        first, second = (join_segments(x[depth:]) for x in (own, other)) if is_rest else pair
        texts = chain(_adapted_examples(first, second), _adapted_examples(second, first))
        yield next((each for each in texts if first.matches(each) and second.matches(each)), "")


def _adapted_examples(own: PatternSegment, other: PatternSegment) -> Iterator[str]:
    """Yield texts of `own`, some of which have the start or the end of `other`."""
    (start, end), (_, *tail) = other.affixes, other.example.split("/")
    for text in own.all_texts or [own.example]:
        yield from (text, text + end, start + text, start + text + end)
        yield from ("/".join([x, *tail]) for x in (text, text.rsplit("/", len(tail))[0]))


def _example(variable: _Variable) -> str:
    converter = variable.converter
    lowest = getattr(converter, "min", None) or 1
    digits = str(lowest).zfill(getattr(converter, "fixed_digits", 0))
    candidates = [
        *sorted(getattr(converter, "items", ())),
        digits,
        f"{lowest:.1f}",
        str(UUID(int=0)),
    ]
    texts = chain(("~" * length for length in range(1, 256)), candidates)
    return next((each for each in texts if re.fullmatch(converter.regex, each)), "~")


def _parse_segments(text: str) -> list[PatternSegment]:
    segments: list[PatternSegment] = []
    for match in _TOKEN.finditer(text):
        token: str | _Variable = match[0]
        if token == "/" and not (segments and segments[-1].spans_slashes):  # noqa: S105  not a secret
            segments.append(PatternSegment(()))
            continue
        kind, arguments, name = match.groups()
        if name:
            args, kwargs = parse_converter_args(arguments or "")
            converter = _URL_MAP.converters[kind or "default"](_URL_MAP, *args, **kwargs)
            token = _Variable(name, converter, kind or "default")
        segments[-1] = PatternSegment((*segments[-1].tokens, token))
    return segments


def route_with_variable(path: str, variable: str, known: Iterable[str]) -> str:
    """Return `path`, or the same route from before or after `variable` was renamed."""
    own = parse_route_pattern(path)
    for each in known if own.names and variable not in own.names else ():
        other = parse_route_pattern(each)
        if other.shape == own.shape and variable in other.names:
            return each
    return path
