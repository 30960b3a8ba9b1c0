"""Evaluation of JSON pointers (RFC 6901) with ``*`` steps, within a work budget. No I/O.

JSON is split one level at a time along the pointer, and values stay in their source form, so
numbers are exact.

A pointer that does not fit the structure is an error, never absent: a named key on an array, any
key on a string that contains JSON, or ``*`` on anything but an array. Otherwise a filter would drop
every message of a provider that starts to group its events.

A ``*`` step continues in every item of an array. In ``{"a": [{"b": 1}, {}, {"b": 2}]}``, ``/a/*/b``
gives 1 and 2 to a filter, ``[1,null,2]`` to a template, and an error where one value is needed.
Each later step applies to all items at once: in C if they have the same type, otherwise one by one.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crowd.model import json_source
from crowd.model.decode_cache import MEMBER_BYTES
from crowd.model.json_source import JSON_VALUES_MAX, MARK_WORK, json_pointer_steps, json_to_text
from crowd.model.selector import ANY_ITEM, UnreadableBodyError
from crowd.model.work_budget import WorkLimitError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.model.decode_cache import DecodeCache
    from crowd.model.json_source import PointerStep

_ITEM_WORK: Final = 200
"""Work per item for a step in C."""

_TEXT_WORK: Final = 700
_SLOW_ITEM_WORK: Final = 1_200
"""Work per item in Python: to decode it as text, and to apply a step to it."""

_SKIPPED_MEMBER_WORK: Final = 40

_STRING_BYTE_WORK: Final = 15
"""Work per byte to find out whether a string contains JSON."""

_KEY_SEARCH_BYTE_WORK: Final = 10
_KEY_SEARCH_QUOTE_WORK: Final = 100
"""Work to search for a key at any depth."""

_ITEM_BYTES: Final = 64
"""Approximate interpreter overhead in bytes per item."""

_JSON_IN_STRING: Final = re.compile(rb'\s*+"(?:[ \[]|\\++(?:[nrt"]|ufeff)|\xef\xbb\xbf)*+\{')
_NON_EMPTY_CONTAINER: Final = re.compile(rb"[\[{]\s*+[^\]}]")
_UNESCAPED_KEY: Final = re.compile(r"[\w.@$-]+", re.ASCII)  # encoders escape none of these
_CONTAINER_ERROR: Final = "the value is an object or a nested array; select a value in it"


class _Items(NamedTuple):
    """The values after a ``*`` step, with None where one is absent or unreadable."""

    values: list[Any]
    error: str = ""  # the reason for the first unreadable one


class SelectedTexts(NamedTuple):
    """The readable values of a selector, and the reason for the first unreadable one."""

    texts: Sequence[str]
    error: str = ""
    has_container: bool = False


class JsonDocument:
    """The JSON text of a body or form field. Methods raise UnreadableBodyError.

    Pointers start with `root`, which is empty for the body and ``#NAME`` for a form field.
    """

    __slots__ = ("_cache", "_commas", "_marks_work", "_root", "_source")

    def __init__(self, source: bytes, root: str, cache: DecodeCache) -> None:
        self._source, self._root, self._cache = source, root, cache
        self._marks_work, self._commas = MARK_WORK * len(source), len(source)  # upper bounds
        if len(source) > json_source.UNCOUNTED_BYTES_MAX:
            counts = cache.get(f"marks{root}", json_source.count_marks, source, cache.budget)
            self._marks_work, self._commas = counts
            if self._commas > JSON_VALUES_MAX:
                raise UnreadableBodyError(
                    f"the body has more than {JSON_VALUES_MAX:,} JSON values; send smaller messages, "
                    "or use no json: selector on them"
                )

    def validate(self) -> None:
        self._cache.get(self._root, self._split_container, self._source)

    def has_all_keys(self, keys: Iterable[str]) -> bool:
        """Return whether each key occurs somewhere: at any depth, or in JSON inside a string."""
        self.validate()
        source = self._source
        work = _KEY_SEARCH_BYTE_WORK * len(source) + _KEY_SEARCH_QUOTE_WORK * source.count(b'"')
        self._cache.budget.charge(2 * len(source))
        source = source.replace(rb"\u0022", rb"\"")  # as .NET writes JSON inside a string
        for key in keys:
            self._cache.budget.charge(work)
            if not _key_regex(key).search(source):
                return False
        return True

    def select_single(self, pointer: str) -> Any:
        """Return the source text of the value, or None. All items of a ``*`` must agree on it."""
        found = self._resolve(pointer)
        if type(found) is not _Items:
            self._cache.budget.charge(0 if found is None else 2 * len(found))
            return found
        return self._cache.get(f"single{pointer}", self._common_value, found)

    def _common_value(self, items: _Items) -> Any:
        values = self._readable_values(items, _TEXT_WORK)
        if len(set(map(json_to_text, values))) > 1:
            raise UnreadableBodyError("the items have different values, but one value is needed")
        return values[0] if values else None

    def select_source(self, pointer: str) -> Any:
        """Return the source text of the value, or None. The items of a ``*`` form an array."""
        found = self._resolve(pointer)
        if type(found) is not _Items:
            self._cache.budget.charge(0 if found is None else 2 * len(found))
            return found
        values = self._readable_values(found, _ITEM_WORK)
        return json_source.join_as_array(values) if any(values) else None

    def select_texts(self, pointer: str) -> SelectedTexts:
        """Return the values as text. An array stands for its items, and null for no value."""
        found = self._resolve(pointer)
        if type(found) is not _Items:
            if found is None:
                return SelectedTexts(())
            if memoryview(found)[0] not in b"[{":
                self._cache.budget.charge(2 * len(found))
                text = json_to_text(found)
                return SelectedTexts(() if text is None else (text,))
            found = _Items([found])
        return self._cache.get(f"texts{pointer}", self._decode_texts, found)

    def select_in_arrays(self, pointer: str) -> SelectedTexts:
        """Like `select_texts`, but apply `pointer` to the items of every array, at any depth."""
        steps = json_pointer_steps(pointer)
        if not steps or b"[" not in self._source:
            return SelectedTexts(())
        root = steps[0].pointer.replace("/", "\n")  # no selector has a newline, so it is unique
        array = self._cache.get(f"array{root}", self._items_with_key, steps[0].object_key)
        if not array:
            return SelectedTexts(())
        document = JsonDocument(array, root, self._cache)
        return document.select_texts(f"{root}/{ANY_ITEM}{pointer.removeprefix(self._root)}")

    def _items_with_key(self, key: str) -> bytes:
        """Return one array of all array items that are objects with `key`, or no bytes."""
        quoted = f'"{key}"'.encode() if _UNESCAPED_KEY.fullmatch(key) else b'"'
        budget, found = self._cache.budget, []
        pending: list[tuple[Any, bool]] = [(self._source, False)]
        while pending:
            raw, is_item = pending.pop()
            budget.charge(len(raw))
            if quoted not in bytes(raw):
                continue
            self._charge_scan(len(raw))
            members = json_source.split_json(raw, self._commas, budget)
            budget.charge(_SLOW_ITEM_WORK * (2 + len(members)))
            is_array = isinstance(members, list)
            if is_item and not is_array and key in members:
                found.append(raw)
            values = members.values() if isinstance(members, dict) else members
            pending += [(each, is_array) for each in values if _NON_EMPTY_CONTAINER.match(each)]
        array = self._join(found) if found else b""
        self._cache.add_size(len(array))
        return array

    def _readable_values(self, items: _Items, item_work: int) -> list[Any]:
        if items.error:
            raise UnreadableBodyError(items.error)
        self._cache.budget.charge(item_work * len(items.values))
        self._cache.budget.charge(2 * sum(map(len, filter(None, items.values))))
        return items.values

    def _resolve(self, pointer: str) -> Any:
        """Return the source text of the selected value, or None; after a ``*``, `_Items`."""
        found: Any = self._source or None
        for step in json_pointer_steps(pointer):
            if found is None:
                return None
            if type(found) is _Items:
                found = self._cache.get(f"items{step.pointer}", self._follow_in_all, found, step)
                continue
            members: Any = ()
            # The body is always split, because that also validates it.
            if not step.parent_pointer or memoryview(found)[0] in b"[{":
                members = self._members_for(found, step)
            found = self._follow(found, members, step)
            if type(found) is list:
                found = _Items(found)
        return found

    def _members_for(self, raw: Any, step: PointerStep) -> Any:
        """Return the members of `raw`; of a very wide object, only the one that `step` needs."""
        cache, members = self._cache, None
        if step.object_key != ANY_ITEM and json_source.may_be_wide_object(raw, self._commas):
            members = cache.get(f"narrow{step.parent_pointer}", self._split_if_narrow, raw)
            if members is None:
                members = cache.get(
                    f"member{step.pointer}", self._find_member, raw, step.object_key
                )
        if members is None:
            members = cache.get(step.parent_pointer, self._split_container, raw)
        return members

    def _split_if_narrow(self, raw: Any) -> Any:
        try:
            return self._split_container(raw, only_narrow=True)
        except json_source.WideObjectError:
            return None

    def _find_member(self, raw: Any, key: str) -> dict[str, Any] | None:
        self._cache.budget.charge(2 * len(raw) + _SKIPPED_MEMBER_WORK * self._commas)
        values = json_source.member_of_objects(self._join([raw]), key)
        self._cache.add_size(len(raw))
        return None if values is None else {key: values[0]}

    def _follow(self, raw: Any, members: Any, step: PointerStep) -> Any:
        """Apply `step` to `raw`, which has `members`. Only a ``*`` on an array returns a list."""
        key, index = step.object_key, step.array_index
        if type(members) is dict and (key != ANY_ITEM or key in members or not members):
            return members.get(key)
        first_byte = _first_byte(raw)
        if first_byte == b'"':
            self._cache.budget.charge(_STRING_BYTE_WORK * len(raw))
            if _JSON_IN_STRING.match(raw):
                raise _step_error(step, "is a string that contains JSON")
        if key == ANY_ITEM:
            if first_byte not in {b"[", b"n"}:
                raise _step_error(step, "is not an array")
            return members if first_byte == b"[" else None
        if index is None and members:
            raise _step_error(step, "is an array; add a * step to select from its items")
        return members[index] if index is not None and index < len(members) else None

    def _charge_scan(self, size_bytes: int) -> None:
        self._cache.budget.charge(size_bytes // 2 + min(MARK_WORK * size_bytes, self._marks_work))

    def _split_container(self, raw: Any, *, only_narrow: bool = False) -> Any:
        self._charge_scan(len(raw))
        members = json_source.split_json(
            raw, self._commas, self._cache.budget, only_narrow=only_narrow
        )
        # The values are slices of the body. The keys are copies, at most as large as `raw`.
        self._cache.add_size(len(raw) + MEMBER_BYTES * len(members))
        return members

    def _join(self, values: list[Any]) -> bytes:
        """Return `values` as one array, and charge for parsing it."""
        self._cache.budget.charge(_ITEM_WORK * len(values))
        array = json_source.join_as_array(values)
        self._charge_scan(len(array))
        return array

    def _follow_in_all(self, items: _Items, step: PointerStep) -> _Items:
        array, budget = self._join(items.values), self._cache.budget
        if step.object_key == ANY_ITEM:
            values = json_source.items_of_arrays(array, budget)
        else:
            values = json_source.member_of_objects(array, step.object_key)
        error = items.error
        if values is None:
            self._charge_scan(len(array))
            values, new_error = self._follow_in_each(items.values, step)
            error = error or new_error
        self._cache.add_size(len(array) + _ITEM_BYTES * len(values))
        return _Items(values, error)

    def _follow_in_each(self, values: list[Any], step: PointerStep) -> _Items:
        budget, first_error = self._cache.budget, ""
        budget.charge(_SLOW_ITEM_WORK * len(values))
        found: list[Any] = []
        for raw in values:
            value = None
            try:
                if raw is not None:
                    is_container = memoryview(raw)[0] in b"[{"
                    members = (
                        json_source.split_json(raw, self._commas, budget) if is_container else ()
                    )
                    value = self._follow(raw, members, step)
            except WorkLimitError:
                raise
            except UnreadableBodyError as error:
                budget.charge(4 * _SLOW_ITEM_WORK)
                first_error = first_error or str(error)
            found += value if type(value) is list else [value]
        return _Items(found, first_error)

    def _decode_texts(self, items: _Items) -> SelectedTexts:
        values, error = items
        array, has_container = self._join(values), False
        texts = json_source.texts_of_scalars(array)
        if texts is None and array.find(b"[", 1) > 0:
            values = self._replace_arrays_with_items(values, array)
            array = self._join(values)
            texts = json_source.texts_of_scalars(array)
        if texts is None:
            self._cache.budget.charge(_TEXT_WORK * len(values) + 2 * len(array))
            texts = []
            for raw in filter(None, values):
                if _NON_EMPTY_CONTAINER.match(raw):
                    # A pattern would match its JSON text, including the keys.
                    error, has_container = error or _CONTAINER_ERROR, True
                    continue
                try:
                    text = json_to_text(raw)
                except UnreadableBodyError as failure:
                    self._cache.budget.charge(2 * _SLOW_ITEM_WORK)
                    text, error = None, error or str(failure)
                if text is not None:
                    texts.append(text)
        self._cache.add_size(len(array) + _ITEM_BYTES * len(texts))
        return SelectedTexts(texts, error, has_container)

    def _replace_arrays_with_items(self, values: list[Any], array: bytes) -> list[Any]:
        budget = self._cache.budget
        self._charge_scan(len(array))
        items = json_source.items_of_arrays(array, budget)
        if items is None:
            budget.charge(_SLOW_ITEM_WORK * len(values))
            items = []
            for raw in filter(None, values):
                is_array = memoryview(raw)[0] == ord("[")
                items += json_source.split_json(raw, self._commas, budget) if is_array else [raw]
        return items


@lru_cache(maxsize=4_096)  # Keys come from the configuration.
def _key_regex(key: str) -> re.Pattern[bytes]:
    """Return a regex that finds an object key in JSON text, after any levels of escaping."""
    if "\\" in key:
        return re.compile(b"")  # it looks like an escape, so it could be anywhere
    characters = []
    for each in key:
        units = re.findall("....", each.encode("utf-16-be").hex())
        escape, literal = r"\\++".join(f"u(?i:{unit})" for unit in units), re.escape(each)
        characters.append(rf"(?:{literal}|\\++(?:{escape}|{literal}))")
    return re.compile(rf'"{"".join(characters)}\\*+"(?:\s|\\++[nrt])*+:'.encode())


def _first_byte(raw: Any) -> bytes:
    # Only a whole document, which is of type bytes, can start with white space.
    return raw.lstrip()[:1] if type(raw) is bytes else bytes(memoryview(raw)[:1])


def _step_error(step: PointerStep, predicate: str) -> UnreadableBodyError:
    return UnreadableBodyError(f"{step.parent_pointer.removeprefix('#') or 'the body'} {predicate}")
