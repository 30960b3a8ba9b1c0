"""Orphaned and duplicate consumers are reported, and consumers added by command are not orphans."""

from __future__ import annotations

import pytest

from crowd.config.loader import from_text
from crowd.model.command import NO_FILE_HASH, ApplyConfig, RemoveConsumer
from crowd.node.consumer_warnings import FILE_NAME, ConsumerWarningTracker
from tests.unit.ledger.history import History

HEAD = '[node]\nname = "a"\n[[route]]\npath = "/a"\n[[route]]\npath = "/b"\n'


def table(name, url="http://127.0.0.1:8080", more=""):
    return f'[[consumer]]\nname = "{name}"\nurl = "{url}"\n{more}\n'


API, AUDIT = table("api"), table("audit", "http://127.0.0.1:8081")


class Node:
    """Member a of three, with its ledger and its directory."""

    def __init__(self, directory):
        self.directory, self.history = directory, History()
        self.restart()

    def restart(self):
        self.warnings = ConsumerWarningTracker(str(self.directory), self.history.ledger)

    def apply(self, command):
        self.history.apply(command)
        self.warnings.on_definitions_applied(command)

    def read(self, *tables, nodes="abc"):
        file = from_text(HEAD + "".join(tables), "f")
        if "a" in nodes:
            self.own = file
        for node in nodes:
            self.apply(ApplyConfig(node, file.file_hash, file.routes, file.consumers))

    def add_by_command(self, text):
        self.apply(ApplyConfig("a", NO_FILE_HASH, (), from_text(HEAD + text, "f").consumers))

    @property
    def found(self):
        return [(each.kind, each.consumer) for each in self.warnings.current_warnings(self.own)]


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def test_a_renamed_consumer_is_reported_until_it_is_removed(node):
    node.read(API)
    assert node.found == []
    node.read(table("backend"))
    assert node.found == [("duplicate", "api"), ("orphaned", "api")]
    assert all(
        "`crowd consumer remove api`" in each.do
        for each in node.warnings.current_warnings(node.own)
    )
    node.history.apply(RemoveConsumer(1, "refuse"))
    assert node.found == []


def test_a_consumer_is_no_orphan_while_any_members_file_names_it(node):
    node.read(API, AUDIT)
    node.read(API, nodes="ab")
    assert node.found == []
    node.read(API, nodes="c")
    assert node.found == [("orphaned", "audit")]


@pytest.mark.parametrize(
    ("before", "after", "named"),
    [
        ([API, AUDIT], [API], ""),
        ([AUDIT], [table("api", more='routes = ["/a"]')], "/b"),
        ([API, AUDIT], [table("crm", "http://127.0.0.1:8082", 'routes = ["/b"]')], "/a"),
        ([table("audit", more='routes = ["/a"]')], [table("api", more='routes = ["/a"]')], ""),
    ],
)
def test_an_orphans_warning_names_the_routes_that_its_removal_would_leave(
    node, before, after, named
):
    node.read(*before)
    node.read(*after)
    found = [x for x in node.warnings.current_warnings(node.own) if x.kind == "orphaned"]
    assert found
    for each in found:
        assert [path for path in ("/a", "/b") if path in each.why] == named.split()
        assert each.do.startswith("remove it") == (not named)


@pytest.mark.parametrize(("own", "is_covered"), [("", False), ('filter."json:/a" = 1', True)])
def test_an_orphans_warning_says_if_the_other_consumers_have_other_filters(node, own, is_covered):
    filtered = API + 'filter."json:/a" = 1\n'
    node.read(filtered, f"{AUDIT}{own}\n")
    node.read(filtered)
    (warning,) = node.warnings.current_warnings(node.own)
    assert ("other filters" not in warning.why) == is_covered
    assert warning.do.startswith("remove it") == is_covered


def test_a_consumer_added_by_command_is_no_orphan(node):
    node.read(API)
    node.add_by_command(AUDIT)
    node.read(API + "concurrency = 3")
    assert node.found == []


def test_an_operator_can_keep_an_orphan(node):
    node.read(API, AUDIT)
    node.read(API)
    node.add_by_command(AUDIT)
    node.restart()
    assert node.found == []


def test_a_command_that_changed_a_files_consumer_does_not_hide_the_orphan(node):
    node.read(API, AUDIT)
    node.add_by_command(AUDIT + "concurrency = 3")
    assert node.found == []
    node.read(API)
    commands, node.history = node.history.commands[1:], History()
    node.restart()
    for command in commands:  # a restart applies the log again
        node.apply(command)
    assert node.found == [("orphaned", "audit")]


def test_an_orphan_is_still_reported_after_a_restart_from_a_checkpoint(node):
    node.read(API, AUDIT)
    node.read(API)
    node.restart()
    assert node.found == [("orphaned", "audit")]


def test_a_corrupt_file_is_replaced(node):
    node.read(API, AUDIT)
    (node.directory / FILE_NAME).write_text("{")
    node.restart()
    assert node.found == []
    node.read(API)
    node.restart()
    assert node.found == [("orphaned", "audit")]


@pytest.mark.parametrize(
    ("one", "other", "is_duplicate"),
    [
        (API, table("two", "http://127.0.0.1:8080/", "concurrency = 2"), True),
        (API, table("two", more='routes = ["/b"]'), True),
        (table("one", more='routes = ["/a"]'), table("two", more='routes = ["/b"]'), False),
        (API, table("two", more='path = "/audit"'), False),
        (API, table("two", more='only = {producer = "shop"}'), False),
        (API, table("two", more='auth = {bearer = "env:OTHER_TENANT"}'), False),
        (table("one", "void:"), table("two", "void:"), False),
        *(
            (
                table("one", "kafka://k:9092", 'kafka = {topic = "leads"}'),
                table("two", "kafka://k:9092", f'kafka = {{topic = "{topic}"}}'),
                topic == "leads",
            )
            for topic in ("leads", "audit")
        ),
    ],
)
def test_duplicates_share_a_route_and_a_destination(node, one, other, is_duplicate):
    node.read(one, other)
    assert node.found == [("duplicate", "two")] * is_duplicate


def test_http_consumer_with_the_url_of_an_sqs_queue_is_reported(node):
    node.read(table("a", "https://sqs.eu-central-1.amazonaws.com/123456789012/leads"))
    (warning,) = node.warnings.current_warnings(node.own)
    assert 'set url = "sqs://eu-central-1/123456789012/leads"' in warning.do
