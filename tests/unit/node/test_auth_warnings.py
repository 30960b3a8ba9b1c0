"""Warnings about routes that are open by mistake."""

from __future__ import annotations

import subprocess
import sys

import pytest
from twisted.logger import capturedLogs

from crowd.cli import main
from crowd.cli.commands.check import check_file
from crowd.config.loader import from_text, load_file
from crowd.node.auth_warnings import lost_auth_warnings, required_auth, shared_credential_warnings
from crowd.node.config_edits import digest_tables
from crowd.node.config_record import write_first_record
from crowd.storage.journal import DiskFileSystem
from tests.unit.node.configured_cluster import ConfiguredCluster
from tests.unit.node.test_revisions import start

ORDERS, CONTACT, REST = (
    f'[[route]]\npath = "{path}"\n' for path in ("/orders", "/contact", "/<path:rest>")
)
KEY = f'key = [{{ name = "a", sha256 = "{"1" * 64}" }}]\nkey_from = "header:X-Key"\n'
JWT = 'jwt = { issuer = "https://login.example", audience = "orders" }\n'
ANY = 'require = "any"\n'
API = '[[consumer]]\nname = "api"\nurl = "https://api.test"\n'
BEARER = 'auth.bearer = "env:TOKEN"\n'
OAUTH2 = (
    'auth.oauth2 = { token_url = "https://a.test", client_id = "a", client_secret = "env:A" }\n'
)


@pytest.mark.parametrize(
    ("consumer", "is_warned"),
    [
        (BEARER, True),
        (OAUTH2, True),
        ('auth = { user = "crowd", password = "env:A" }', True),
        ('headers.X-Api-Key = "env:A"', True),
        ('signing_secrets = ["env:A"]', True),
        ('tls = { certificate = "/a.pem", private_key = "/a.key" }', True),
        (BEARER + 'routes = ["/orders", "/contact"]', True),
        ("", False),
        ('headers.X-Source = "crowd"', False),
        (BEARER + 'routes = ["/orders"]', False),
        (BEARER + 'routes = ["/contact"]', False),
    ],
)
def test_credential_that_covers_open_and_authenticated_routes(consumer, is_warned):
    configuration = from_text(ORDERS + JWT + CONTACT + API + consumer, "test")
    warnings = list(shared_credential_warnings(configuration))
    assert ["/contact" in each and "/orders" not in each for each in warnings] == [True] * is_warned


@pytest.mark.parametrize("setting", ["store = false", 'methods = []\nreads = "proxy"'])
def test_route_without_messages_does_not_count(setting):
    text = f'{ORDERS}{JWT}{REST}upstream = "https://api.test"\n{setting}\n{API}{BEARER}'
    assert not list(shared_credential_warnings(from_text(text, "test")))


def test_removing_allow_from_is_reported():
    before = required_auth(from_text(f'{ORDERS}{KEY}allow_from = "10.0.0.0/8"', "test"))
    (warning,) = lost_auth_warnings(before, from_text(ORDERS + KEY, "test"))
    assert "allow_from" in warning


@pytest.mark.parametrize(
    ("before", "after", "lost"),
    [
        (ORDERS + KEY, ORDERS, ["authentication"]),
        (ORDERS + KEY + JWT, ORDERS + JWT, ["an API key"]),
        (ORDERS + KEY + JWT, ORDERS + KEY + JWT + ANY, ["an API key", "a token"]),
        (ORDERS + KEY + JWT + ANY, ORDERS, ["authentication"]),
        (ORDERS + KEY + JWT + ANY, ORDERS + JWT, []),
        (ORDERS + KEY + REST, REST, ["authentication"]),
        (ORDERS + KEY + CONTACT, CONTACT, []),
        (ORDERS + KEY, ORDERS + KEY.replace("1", "2"), []),
        (ORDERS, ORDERS + KEY, []),
    ],
)
def test_route_that_requires_less_than_before(before, after, lost):
    warnings = lost_auth_warnings(required_auth(from_text(before, "a")), from_text(after, "b"))
    assert [each.partition(" requires ")[2] for each in warnings] == lost


def test_check_compares_with_the_file_that_the_node_loaded_last(tmp_path):
    path, node = tmp_path / "node.toml", f'[node]\ndata_dir = "{tmp_path}"\n'
    path.write_text(node + ORDERS + KEY + API)
    write_first_record(DiskFileSystem(), str(tmp_path), digest_tables(load_file(path)))
    assert check_file(str(path)).warnings == []
    path.write_text(node + ORDERS + API)
    assert ["/orders" in each for each in check_file(str(path)).warnings] == [True]


def test_check_reports_a_shared_credential(tmp_path):
    (path := tmp_path / "node.toml").write_text(ORDERS + JWT + CONTACT + API + BEARER)
    assert ["/contact" in each for each in check_file(str(path)).warnings] == [True]


def test_node_warns_of_a_key_that_was_removed_while_it_was_stopped():
    cluster = ConfiguredCluster().start().sync()
    name = cluster.followers[0]
    cluster.reload(name, ORDERS + KEY + API).run(3)
    with capturedLogs() as events:
        cluster.restart(name, ORDERS + API)
    assert ["/orders" in each["warning"] for each in events if "warning" in each] == [True]


NODE = """
import select, sys
from types import SimpleNamespace
from crowd.config.loader import load_with_defaults_and_warnings as load
from crowd.node.reload import ConfigReloader

async def apply(_):
    pass

reactor = SimpleNamespace(callFromThread=lambda call: call())
ConfigReloader(reactor, sys.argv[1], load(sys.argv[1]), apply).start()
print(flush=True)
# Python defers a signal that arrives just before a blocking call until that call returns.
while not select.select([sys.stdin], [], [], 0.05)[0]:
    pass
"""


def test_reload_command_warns_once(tmp_path, capsys):
    (path := tmp_path / "node.toml").write_text(ORDERS + KEY)
    command = [sys.executable, "-c", NODE, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdout.readline()
        path.write_text(ORDERS + "# end\n")
        for is_warned in (True, False):
            assert main(["reload", str(node.pid)]) == 0
            assert ("WARNING" in capsys.readouterr().err) == is_warned


def test_reload_command_warns_while_a_change_needs_a_restart(tmp_path, capsys):
    (path := tmp_path / "node.toml").write_text(ORDERS)
    command = [sys.executable, "-c", NODE, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdout.readline()
        for limits in ('[limits]\nmax_body_size = "3 MiB"\n', ""):
            path.write_text(limits + ORDERS)
            assert main(["reload", str(node.pid)]) == 0
            assert ("only after a restart" in capsys.readouterr().err) == bool(limits)


@pytest.mark.parametrize(("guards", "count"), [(KEY + JWT, 0), (KEY, 1), ("", 1)])
def test_route_with_a_renamed_variable_is_compared_with_itself(guards, count):
    before = required_auth(from_text(f'{REST}[[route]]\npath = "/a/<x>"\n{KEY}{JWT}', "test"))
    after = from_text(f'{REST}[[route]]\npath = "/a/<y>"\n{guards}', "test")
    assert len(list(lost_auth_warnings(before, after))) == count


@pytest.mark.parametrize("option", ['forward_headers = ["{}"]', 'headers."{}" = ""'])
@pytest.mark.parametrize("name", ["Authorization: ", "Authorization:", "X-Api-Key="])
def test_error_omits_the_value_of_a_misplaced_header(tmp_path, option, name):
    (path := tmp_path / "node.toml").write_text(API + option.format(f"{name}Bearer s3cret"))
    (problem,) = check_file(str(path)).problems
    assert f"{name}…" in problem
    assert "s3cret" not in problem


@pytest.mark.parametrize("edit", ['methods = ["POST"]', 'reads = "proxy"\nupstream = "http://a"'])
def test_reload_warns_of_a_method_that_loses_its_key(tmp_path, capsys, edit):
    (path := tmp_path / "node.toml").write_text(REST + ORDERS + KEY)
    command = [sys.executable, "-c", NODE, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdout.readline()
        for text in (edit, ""):
            path.write_text(f"{REST}{ORDERS}{KEY}{text}\n# end\n")
            assert main(["reload", str(node.pid)]) == 0
            assert ("removes authentication" in capsys.readouterr().err) == bool(text)


@pytest.mark.parametrize(("method", "variable"), [("PUT", "x"), ("PUT", "y"), ("PURGE", "x")])
def test_start_warns_of_a_method_that_loses_its_key(method, variable):
    proxied = 'store = false\nupstream = "http://a"\n'
    text = (
        f'{REST}{proxied}[[route]]\npath = "/a/<x>"\n{proxied}{KEY}methods = ["POST", "{method}"]\n'
    )
    edited = text.replace(f', "{method}"', "").replace("<x>", f"<{variable}>")
    cluster = start(text)
    for each, count in ((edited, 1), (text, 0)):
        with capturedLogs() as events:
            cluster.restart("a", each).sync()
        warnings = [event.get("warning", "") for event in events]
        assert sum(f"without authentication to {method};" in x for x in warnings) == count


def test_removal_of_a_redundant_route_loses_no_authentication():
    kept = f'{REST}[[route]]\npath = "/<x>"\n{KEY}'
    before = required_auth(from_text(kept + ORDERS + KEY, "test"))
    assert not list(lost_auth_warnings(before, from_text(kept, "test")))


@pytest.mark.parametrize(("added", "count"), [(ORDERS, 1), (ORDERS + KEY, 0)])
def test_start_warns_of_a_new_open_route_under_a_guarded_one(added, count):
    cluster = start(REST + KEY + CONTACT)
    with capturedLogs() as events:
        cluster.restart("a", REST + KEY + CONTACT + added).sync()
    assert sum("needs no authentication" in x.get("warning", "") for x in events) == count
