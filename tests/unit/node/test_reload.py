"""Configuration reload on SIGHUP."""

from __future__ import annotations

import os
import signal

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from crowd import service
from crowd.cli.cluster_files.configs import NewClusterSettings
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.config.loader import load_file, load_with_defaults_and_warnings
from crowd.model.errors import ConfigurationError
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.config_edits import record_entry
from crowd.node.reload import ConfigReloader

FILE = """
[node]
directory = "data"
[[route]]
path = "/leads"
[[consumer]]
name = "first"
url = "http://h"
"""
MORE = """
[[consumer]]
name = "second"
url = "http://h2"
"""


class Reactor:
    """Fake reactor that records `callFromThread` calls."""

    def __init__(self):
        self.calls = []

    def callFromThread(self, call):  # noqa: N802  Twisted's name
        self.calls.append(call)

    def turn(self):
        calls, self.calls = self.calls, []
        for call in calls:
            call()


class Node:
    """Fake node that records the configurations it applies, or raises `refusal`."""

    def __init__(self, file):
        self.reactor = Reactor()
        self.used = []
        self.refusal = None
        self.reload = ConfigReloader(
            self.reactor, file, load_with_defaults_and_warnings(file), self.use
        )

    async def use(self, configuration):
        if self.refusal is not None:
            raise self.refusal
        self.used.append(configuration)

    def reload_and_log(self):
        """Reload the file and return the level and text of each log event."""
        with capturedLogs() as events:
            self.reload.reload()
        return [(event["log_level"].name, event["log_format"].format(**event)) for event in events]


@pytest.fixture
def file(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text(FILE)
    return file


@pytest.fixture
def node(file):
    return Node(file)


def test_new_consumer_is_applied_and_logged(node, file):
    file.write_text(FILE + MORE)
    assert node.reload_and_log() == [("info", "configuration reloaded: consumer second added")]
    (used,) = node.used
    assert [consumer.name for consumer in used.consumers] == ["first", "second"]
    assert used.file_hash == load_file(file).file_hash
    assert node.reload_and_log() == [("info", "configuration reloaded: no change")]
    assert len(node.used) == 1


def test_changing_from_of_an_existing_consumer_logs_that_it_is_ignored(node, file):
    """Otherwise the operator would wait for earlier messages that are never delivered."""
    file.write_text(FILE + 'from = "beginning"')
    (line,) = node.reload_and_log()
    assert "first changed; `from` applies only to new consumers" in line[1]
    file.write_text(FILE)
    assert node.reload_and_log() == [("info", "configuration reloaded: consumer first changed")]


@pytest.mark.parametrize("text", [FILE, FILE + MORE], ids=["unchanged", "edited"])
def test_tables_that_are_not_in_force_are_logged_after_the_commit(node, file, text):
    warning = ConfigWarning(WarningKind.CONSUMER_REMOVED, "", "first was removed", "delete it")
    node.reload.reactor = clock = Clock()
    node.reload.is_committed = lambda: clock.seconds() >= 1
    node.reload.cluster_warnings = lambda: [warning] * node.reload.is_committed()
    file.write_text(text)
    with capturedLogs() as events:
        done = node.reload.reload()
        clock.pump([0.05] * 21)
    assert (done.called, events[-1]["warning"]) == (True, warning.one_line_text)


def test_new_route_is_logged_once(node, file):
    file.write_text(FILE + '[[route]]\npath = "/new"\nwait = "5 s"\n')
    assert node.reload_and_log() == [("info", "configuration reloaded: route /new added")]


def test_changed_policy_is_applied_and_logged(node, file):
    keyed = FILE.replace(
        "[[consumer]]", f'[[route.key]]\nname = "a"\nsha256 = ["{"a" * 64}"]\n[[consumer]]'
    )
    for text, count in ((keyed, 1), (keyed.replace("a" * 64, "b" * 64), 2), (FILE, 3)):
        file.write_text(text)
        logged = ("info", "configuration reloaded: policy of route /leads changed")
        opens = ("warn", "configuration reloaded: route /leads no longer requires authentication")
        lines = node.reload_and_log()
        if text == keyed:
            assert "scopes idempotency keys differently" in lines.pop()[1]
        assert lines == [*([opens] if text == FILE else []), logged]
        assert len(node.used) == count


def test_secrets_are_reloaded_even_if_the_file_is_unchanged(file):
    """Secrets are stored in separate files, and SIGHUP must apply their changes immediately."""
    file.write_text(
        FILE.replace(
            "[[consumer]]", 'signature = {form = "github", secrets = ["env:A"]}\n[[consumer]]'
        )
    )
    node = Node(file)
    for _ in range(2):
        assert node.reload_and_log() == [("info", "configuration reloaded: no change")]
    assert len(node.used) == 2


def test_consumer_removed_from_the_file_is_kept_and_logged(node, file):
    file.write_text(FILE.replace("first", "third").replace("/leads", "/other"))
    (line,) = node.reload_and_log()
    for text in (
        "route /other added", "route /leads removed from this node", "consumer third added",
        "consumer first is no longer in the file, but remains until you run `crowd consumer remove`",
    ):  # fmt: skip
        assert text in line[1]


def test_restart_warning_names_a_key_that_has_no_field_of_its_own(node, file):
    file.write_text(FILE + "[limits]\nmax_streams = 7\n")
    warned = [text for level, text in node.reload_and_log() if level == "warn"]
    assert [text.split()[2] for text in warned] == ["limits.max_streams"]


def test_changed_startup_settings_warn_that_a_restart_is_needed(node, file):
    """The warning is repeated on each reload, and the other changes are still applied."""
    changed = FILE.replace('"data"', '"other"\nhttp = ["tcp:1"]') + MORE
    file.write_text(changed + '[limits]\nbacklog = "3 GiB"\nacknowledge_within = "9 s"\n')
    lines = node.reload_and_log()
    *warned, advice = [text for level, text in lines if level == "warn"]
    assert "a restart does not move the data" in advice
    assert [text.split()[2] for text in warned] == [
        "node.data_dir", "node.listen", "limits.backlog", "limits.ack_timeout",
    ]  # fmt: skip
    assert all(text.endswith("only after a restart") for text in warned)
    (used,) = node.used
    assert used.node.directory == str(file.parent / "data")
    assert used.limits.acknowledge_within_s == 5.0
    *warned, last = node.reload_and_log()
    assert len(warned) == 5
    assert last == ("info", "configuration reloaded: nothing else changed")


def test_idempotency_limits_change_without_a_restart(node, file):
    file.write_text(FILE + "[limits]\nidempotency_keys = 7\n")
    text = "limits.idempotency_window or limits.idempotency_keys changed"
    assert node.reload_and_log() == [("info", f"configuration reloaded: {text}")]
    (used,) = node.used
    assert used.idempotency.count_max == 7


def test_reload_does_not_turn_a_single_node_into_a_cluster_member(node, file):
    file.write_text(
        FILE.replace('directory = "data"', 'name = "a"\ndirectory = "data"')
        + '[cluster]\nname = "c"\npeers = { a = "h:1" }\ncertificate = "c"\n'
        'private_key = "k"\nauthority = "a"\n'
    )
    warned = [text.split()[2] for level, text in node.reload_and_log() if level == "warn"]
    assert warned == ["node.name", "node.peer", "cluster"]
    assert node.used == []


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("x = ", 1),
        (FILE + "[node]", 1),
        (FILE.replace("http://h", "h") + '[[consumer]]\nname = "B"\nurl = "http://h"\n', 2),
        (FILE + 'colour = "red"\n', 1),
        ("\ud800", 1),
        (None, 1),
    ],
)
def test_invalid_file_changes_nothing_and_logs_each_problem(node, file, text, lines):
    if text is None:
        file.unlink()
    else:
        file.write_bytes(text.encode("utf-8", "surrogatepass"))
    logged = node.reload_and_log()
    assert [level for level, _ in logged] == ["error"] * lines
    reason = "cannot read the configuration file" if text is None else "found"
    assert all(str(file) in line and reason in line for _, line in logged)
    assert node.used == []
    file.write_text(FILE + MORE)
    node.reload_and_log()
    assert len(node.used) == 1


def test_failure_to_apply_is_logged_and_retried_on_the_next_reload(node, file):
    node.refusal = ConfigurationError(("route: found x; expected y",))
    file.write_text(FILE + MORE)
    assert node.reload_and_log() == [
        ("error", "configuration reload failed: route: found x; expected y")
    ]
    node.refusal = None
    node.reload_and_log()
    assert len(node.used) == 1


def test_repeated_sighups_schedule_one_reload(node, file):
    before = signal.getsignal(signal.SIGHUP)
    node.reload.start()
    try:
        os.kill(os.getpid(), signal.SIGHUP)
        os.kill(os.getpid(), signal.SIGHUP)
        assert len(node.reactor.calls) == 1
        assert node.used == []
        file.write_text(FILE + MORE)
        node.reactor.turn()
        assert len(node.used) == 1
        os.kill(os.getpid(), signal.SIGHUP)
        assert len(node.reactor.calls) == 1
        node.reload.stop()
        os.kill(os.getpid(), signal.SIGHUP)  # must not disturb the shutdown
        assert len(node.reactor.calls) == 1
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.parametrize("path", ["node.toml", None])
def test_sighup_during_startup_reloads_once_the_node_runs(node, file, path):
    before = signal.getsignal(signal.SIGHUP)

    class FakeOptions(dict):
        def load_configuration(self):
            file.write_text(FILE + MORE)
            signal.raise_signal(signal.SIGHUP)
            raise ConfigurationError(("a problem",))

    try:
        with pytest.raises(SystemExit):
            service.makeService(FakeOptions(config=path))
        node.reload.start()
    finally:
        signal.signal(signal.SIGHUP, before)
    node.reactor.turn()
    assert len(node.used) == 1


def test_reloads_run_off_the_reactor_one_at_a_time(file, monkeypatch):
    """Nothing changes until the read completes. A second reload waits, and only it is reported."""
    node, calls, results = Node(file), [], []
    monkeypatch.setattr("crowd.node.reload.send_reload_result", results.append)

    def run_in_thread(call, *arguments):
        calls.append((Deferred(), call, arguments))
        return calls[-1][0]

    node.reload = ConfigReloader(
        node.reactor,
        file,
        load_with_defaults_and_warnings(file),
        node.use,
        run_in_thread=run_in_thread,
    )
    file.write_text(FILE + MORE)
    first, second = node.reload.reload(), node.reload.reload()
    assert (len(calls), node.used) == (1, [])
    for location, used in enumerate((1, 1)):
        done, call, arguments = calls[location]
        done.callback(call(*arguments))
        assert (len(node.used), len(results)) == (used, location)
    assert first.called
    assert second.called
    assert len(calls) == 2


def test_route_that_loses_its_authentication_logs_a_warning(file):
    key = "[[route.key]]\nname = 'x'\nsha256 = ['" + "a" * 64 + "']\n"
    file.write_text(FILE.replace("[[consumer]]", key + "[[consumer]]", 1))
    node = Node(file)
    file.write_text(FILE)
    warned = [text for level, text in node.reload_and_log() if level == "warn"]
    assert "configuration reloaded: route /leads no longer requires authentication" in warned


SHARED = {
    "node": "[node]\nworkers = 0\n",
    "nodes": '[nodes.a]\npeer_address = "h:1"\ncertificate = "c"\nprivate_key = "k"\n',
    "cluster": '[cluster]\nname = "c"\nca_file = "a"\n',
    "route": '[[route]]\npath = "/leads"\n',
}


@pytest.mark.parametrize(
    ("before", "after", "lost"),
    [
        ("".join(SHARED.values()), "", "settings"),
        (MORE, "# a comment", "settings"),
        ("".join(SHARED.values()), "".join(SHARED.values()).removesuffix(SHARED["route"]), "[[route]]"),
        ("".join(SHARED.values()), SHARED["route"], "[cluster]"),
        (FILE, SHARED["route"], "table for this node"),
        (FILE + "[nodes.a]", FILE, "name for this node"),
    ],
)  # fmt: skip
def test_truncated_file_changes_nothing(file, before, after, lost):
    file.write_text(before)
    node = Node(file)
    file.write_text(after)
    for _ in range(2):
        ((level, text),) = node.reload_and_log()
        assert level == "error"
        assert f"found no {lost}, so the file may be truncated" in text
    assert (node.used, node.reload.failure) == ([], ConfigurationError)
    file.write_text(before)
    assert node.reload_and_log() == [("info", "configuration reloaded: no change")]


def test_file_that_never_had_routes_is_reloaded(file):
    file.write_text(MORE)
    node = Node(file)
    file.write_text(MORE + "concurrency = 3")
    assert node.reload_and_log() == [("info", "configuration reloaded: consumer second changed")]


def test_reload_logs_the_warnings_of_the_file(node, file):
    file.write_text(FILE.replace("/leads", "/leads/*"))
    level, text = node.reload_and_log()[0]
    assert level == "warn"
    assert text.startswith("configuration warning: route /leads/*: * is matched literally")


def test_node_without_a_file_reloads_its_credentials(node):
    reloads = []
    node.reload.path, node.reload.reload_files = None, lambda: reloads.append(1)
    assert [level for level, _ in node.reload_and_log()] == ["info"]
    assert (reloads, node.used) == ([1], [])


def test_pending_restart_is_reported_until_the_change_is_reverted(node, file):
    file.write_text(FILE + '[limits]\nbacklog = "30 GiB"')
    for _ in range(2):
        node.reload_and_log()
        assert node.reload.file_warnings("a") == [
            "restart this node to apply the change of limits.backlog"
        ]
    file.write_text(FILE)
    node.reload_and_log()
    assert node.reload.file_warnings("a") == []


@pytest.mark.parametrize(("listed", "members", "count"), [(1, "a", 0), (1, "ab", 1), (3, "abc", 0)])
def test_member_whose_file_lists_only_itself_warns(tmp_path, listed, members, count):
    node = Node(write_cluster_files(tmp_path, NewClusterSettings(nodes=listed))[0])
    assert ["second cluster" in each for each in node.reload.file_warnings(members)] == [
        True
    ] * count


def test_new_environment_variable_is_said_to_need_a_restart(node, file):
    file.write_text(FILE.replace("//h", "//${CROWD_TEST_UNSET}"))
    assert "restart it" in node.reload_and_log()[-1][1]


def test_unchanged_file_is_applied_again_if_an_upstream_has_a_secret_file(file):
    route = '[[route]]\npath = "/p"\nstore = false\nupstream = "http://h"\n'
    file.write_text(FILE + route + 'upstream_auth.bearer = "file:/token"')
    node = Node(file)
    node.reload_and_log()
    assert len(node.used) == 1


def test_new_data_dir_gets_the_advice_to_move_the_data(node, file):
    file.write_text(FILE.replace('"data"', '"other"'))
    advice = f"move {file.parent}/data to {file.parent}/other before you start it"
    assert advice in str(node.reload_and_log())
    assert advice in str(node.reload.file_warnings(["single"]))


def test_reload_applies_initial_state(node, file):
    applied = []
    node.reload.allow_bootstrap = lambda **options: applied.extend(options.values())
    for state in ("existing", "new"):
        file.write_text(FILE.replace("[node]", f'[node]\ninitial_state = "{state}"'))
        assert "restart" not in str(node.reload_and_log())
        assert not node.reload.file_warnings(["single"])
    assert applied == [False, True]


KEYED = f'[[route]]\npath = "/<path:rest>"\n[[route.key]]\nname = "p"\nsha256 = ["{"a" * 64}"]\n'
ALLOWED = '[[route]]\npath = "/b"\nallow_from = ["10.0.0.0/8"]\n'


@pytest.mark.parametrize(
    ("before", "after", "opens"),
    [
        (ALLOWED, '[[route]]\npath = "/b"\n', True),
        (ALLOWED, ALLOWED.replace("10.0.0.0/8", "0.0.0.0/0"), True),
        (KEYED, KEYED + '[[route]]\npath = "/b"\n', True),
        (ALLOWED, ALLOWED + '[[route]]\npath = "/new"\n', True),
        (ALLOWED, ALLOWED + ALLOWED.replace("/b", "/new"), True),
        (ALLOWED, ALLOWED + KEYED.replace("/<path:rest>", "/new"), False),
        (ALLOWED + 'methods = ["PUT"]\n', ALLOWED + 'methods = ["PUT", "POST"]\n', True),
        (ALLOWED + 'methods = ["PUT", "POST"]\n', ALLOWED + 'methods = ["PUT"]\n', False),
        (ALLOWED, ALLOWED + MORE, False),
    ],
)
@pytest.mark.parametrize("kept_listener", ["", ', "tcp:2104"'])
def test_route_keeps_its_guard_until_a_private_listener_replaces_it(
    file, before, after, opens, kept_listener
):
    file.write_text(f"{FILE}{before}# end")
    node = Node(file)
    listen = f'[node]\nlisten = ["10.0.0.1:2105"{kept_listener}]'
    file.write_text(f"{FILE}{after}# end".replace("[node]", listen))
    is_refused = opens and not kept_listener
    assert ("restart the node instead" in str(node.reload_and_log())) == is_refused
    assert bool(node.used) != is_refused


def test_removal_of_the_end_marker_warns(file):
    file.write_text(FILE + "# end")
    node = Node(file)
    node.reload.recorded_files = lambda: [record_entry(node.reload.loaded.configuration)]
    file.write_text(FILE)
    assert "no longer ends with `# end`" in str(node.reload_and_log())
    assert "no longer ends" not in str(node.reload_and_log())


@pytest.mark.parametrize("setting", ['trusted_proxies = ["127.0.0.1"]', 'allowed_hosts = ["a"]'])
def test_allow_from_is_not_extended_before_the_rules_that_it_relies_on(file, setting):
    file.write_text(FILE + ALLOWED)
    node = Node(file)
    edited = FILE + ALLOWED.replace('/8"', '/8", "127.0.0.0/24"')
    file.write_text(edited.replace("[node]", f"[node]\n{setting}"))
    assert "restart the node instead" in str(node.reload_and_log())
    assert not node.used


def test_consumers_secrets_are_reread_after_the_file_applies(node, file):
    applied = []
    node.reload.reload_consumer_files = lambda: applied.append(len(node.used))
    file.write_text(FILE + '[[route]]\npath = "/added"\n')
    node.reload_and_log()
    assert applied == [1]
