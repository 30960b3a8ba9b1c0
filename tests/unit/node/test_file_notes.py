"""`crowd check` announces each refusal that 0.5.0 did not have, with its remedy."""

from __future__ import annotations

import pytest
from msgspec.structs import astuple

from crowd.config.loader import from_text
from crowd.node.config_edits import record_entry
from crowd.node.config_record import FileDigests, write_first_record
from crowd.node.file_notes import upgrade_notes
from crowd.storage.journal import DiskFileSystem

CLUSTER = (
    '[cluster]\nname = "c"\npeers = { a = "a:1", b = "b:1" }\n'
    'certificate = "c"\nprivate_key = "k"\nca_file = "ca"\n'
)
FIELDS_OF_0_5_0 = 11
KEY = f'[[route.key]]\nname = "shop"\nsha256 = "{"1" * 64}"'
LISTENER, REVOCATION = "removes a listener", "starts without the edit"
ORDER = "its `order` reads another value"


def route(options="", path="/a"):
    return f'[[route]]\npath = "{path}"\n{options}\n'


def consumer(options="", name="crm"):
    return f'[[consumer]]\nname = "{name}"\nurl = "http://crm"\n{options}\n'


def two(x, y):
    return route() + consumer(x, "x") + consumer(y, "y")


def subscribed(routes, order):
    return route() + route(path="/b") + consumer(f'routes = {routes}\norder = "{order}"')


def notes(directory, old, new, recorded_fields=None):
    head = f'[node]\nname = "a"\ndata_dir = "{directory}"\n{CLUSTER}'
    entry = FileDigests(*astuple(record_entry(from_text(head + old, "old.toml")))[:recorded_fields])
    write_first_record(DiskFileSystem(), str(directory), entry)
    return "\n".join(upgrade_notes(from_text(head + new, "new.toml")))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (route(KEY), route(), LISTENER),
        (route('allow_from = ["10.0.0.0/8"]'), route('allow_from = ["10.0.0.0/7"]'), LISTENER),
        (route('script_names = ["/x", "/y"]'), route('script_names = ["/x"]'), REVOCATION),
        (route('cors.origins = ["https://x.example"]'), route(), REVOCATION),
        (two('path = "/x"', 'path = "/y"'), two('path = "/y"', 'path = "/x"'), "former destination"),
        (subscribed(["/a"], "json:/k"), subscribed(["/a", "/b"], "json:/k"), ORDER),
        (route() + consumer(), route() + consumer(name="new"), "inherits the exclusions"),
        (route() + consumer(), route() + consumer(name="new"), "apply it first"),
        (route() + consumer(), route() + consumer('exclude.producer = "x"'), "revision in force"),
        (route() + consumer(), route() + consumer('exclude.producer = "x"'), "any new route first"),
        (route() + consumer(), route() + consumer('exclude.producer = "x"'), "lose the only node"),
    ],
)  # fmt: skip
def test_edit_has_a_note(tmp_path, old, new, expected):
    assert expected in notes(tmp_path, old, new)


@pytest.mark.parametrize(
    ("old", "new", "unexpected"),
    [
        (route(KEY), route(KEY.replace("1" * 64, "2" * 64)), LISTENER),
        (route() + consumer(), route() + consumer("concurrency = 2"), REVOCATION),
        (two("concurrency = 2", ""), two("", "concurrency = 2"), "former destination"),
        (two('path = "/x"', 'path = "/y"'), two('path = "/z"', 'path = "/y"'), "former destination"),
        (subscribed(["/a"], "all"), subscribed(["/a", "/b"], "all"), ORDER),
    ],
)  # fmt: skip
def test_unaffected_edit_has_none(tmp_path, old, new, unexpected):
    assert unexpected not in notes(tmp_path, old, new)


@pytest.mark.parametrize("edit", ["", "concurrency = 2"])
def test_edit_during_the_upgrade_cannot_be_checked(tmp_path, edit):
    found = notes(tmp_path, route() + consumer(), route() + consumer(edit), FIELDS_OF_0_5_0)
    assert ("upgrade with the unchanged file" in found) == bool(edit)
