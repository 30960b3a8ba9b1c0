"""`crowd check` as a gate, the warnings of `crowd init`, and the flags of `crowd run`."""

from __future__ import annotations

import json
import re
import signal
from pathlib import Path

import pytest
from twisted.python.usage import UsageError
from twisted.scripts.twistd import ServerOptions

from crowd.cli import main

ROUTE = '[[route]]\npath = "/a"\n'
CONSUMER = '[[consumer]]\nname = "a"\nurl = "http://a/t0ken"\n'
OAUTH2 = 'auth.oauth2 = {{ token_url = "{}", client_id = "a", client_secret = "env:UNSET" }}'


@pytest.fixture
def check(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(text, *flags):
        Path("f").write_text(text)
        return main(["check", "f", *flags]), *capsys.readouterr()

    return run


def test_summary_has_one_line_for_each_node_route_and_consumer(check, tmp_path):
    rest = '[[route]]\npath = "/<path:rest>"\nstore = false\nupstream = "http://a"\n'
    status, out, err = check(ROUTE + rest + CONSUMER, "--strict")
    assert (status, err) == (0, "")
    assert out.splitlines() == [
        "f: valid",
        f"  node single: listens on tcp:2104; data in {tmp_path}/crowd-data",
        "  route /a: stores POST, PUT, PATCH, DELETE",
        "  route /<path:rest>: passes through to http://a",
        "  consumer a: delivers all routes to http://a",
    ]


def test_all_prints_every_setting_under_its_new_name(check):
    _, out, _ = check(CONSUMER + 'dead.for = "1 d"\nfrom = "beginning"', "--all")
    assert '  consumer[a].dead_letter.max_age = "1 d"\n' in out
    assert '  consumer[a].from = "earliest"\n' in out
    assert '  limits.max_body_size = "1 MiB"  (default)\n' in out


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (ROUTE, "consumer"),
        ('[[route]]\npath = "/*"\n' + CONSUMER, "is matched literally"),
        ('[[route]]\npath = "/$TENANT"\n' + CONSUMER, "$TENANT is matched literally"),
        ('[[route]]\npath = "/a "\n' + CONSUMER, "ends with whitespace"),
        ('[[route]]\npath = "/<path:p>"\nreads = "proxy"\nupstream = "http://a"\n' + CONSUMER, "login"),
        (CONSUMER + OAUTH2.format("http://login.example/t"), "token_url uses plain HTTP"),
        (CONSUMER + 'auth.bearer = "env:PADDED"', "env:PADDED, which begins or ends with whitespace"),
        (CONSUMER + "retry.attempts = 3", "use retry.max_attempts"),
        (CONSUMER + "breaker.ratio = 0.9", "use breaker.failure_ratio"),
        (CONSUMER + "breaker.failures = 10", "use breaker.consecutive_failures"),
        (CONSUMER + 'pass_headers = ["Content-Type"]', "use forward_headers"),
        (CONSUMER + 'pass_headers = ["X-*"]', "not a wildcard"),
    ],
)  # fmt: skip
def test_warning_is_the_same_in_text_and_json_and_fails_strict(check, monkeypatch, text, warning):
    monkeypatch.setenv("PADDED", "s3cret \n")
    status, out, _ = check(text, "--json")
    (found,) = json.loads(out)["warnings"]
    assert status == 0
    assert warning in found
    assert "s3cret" not in out
    assert check(text)[::2] == (0, f"WARNING: f: {found}\n")
    assert check(text, "--strict")[0] == 1
    status, out, _ = check(text, "--strict", "--json")
    assert (status, json.loads(out)["good"]) == (1, False)


@pytest.mark.parametrize(
    "line",
    [
        OAUTH2.format("http://127.0.0.1:9/t"),
        'auth.bearer = "env:LINE"',
        'path = "/~/$batch/${UNSET:-}$${LINE}?$filter=a"',
        'breaker = { ratio = 0.5, failures = 3, first = "2 s" }',
    ],
)
def test_harmless_settings_and_old_names_get_no_warning(check, monkeypatch, line):
    monkeypatch.setenv("LINE", "s3cret\r\n")
    assert check(CONSUMER + line, "--strict")[::2] == (0, "")


@pytest.mark.parametrize("names", ['"*"', '["*"]', '["Accept", "X-*"]'])
def test_wildcard_in_forward_headers_is_an_error(check, names):
    status, _, err = check(f"{CONSUMER}forward_headers = {names}")
    assert status == 1
    (problem,) = err.splitlines()
    assert f"forward_headers: found {names}; expected each header's full name" in problem


@pytest.mark.parametrize(("user", "password"), [("${UNSET}", "env:P"), ("a", "file:/${UNSET}")])
def test_invalid_credential_is_not_also_reported_as_missing(check, user, password):
    _, _, err = check(f'{CONSUMER}auth.user = "{user}"\nauth.password = "{password}"')
    (problem,) = err.splitlines()
    assert "UNSET is not set" in problem


@pytest.mark.parametrize("flag", ["--all", "--json"])
def test_variables_are_not_expanded_in_settings_that_may_be_secret(check, monkeypatch, flag):
    monkeypatch.setenv("T", "s3cret")
    text = 'node.name = "${UNSET:-no}rth"\nnotify.url = "http://a/${T}"\n' + CONSUMER.replace(
        "t0ken", "${T}"
    )
    status, out, err = check(
        text + 'path = "/${T}"\nauth = { user = "${T}", password = "env:P" }', flag
    )
    assert status == 0
    assert "s3cret" not in out + err
    assert "http://a/${T}" in out
    assert "north" in out


def test_every_node_of_a_shared_file_is_checked(check, capsys):
    assert main(["init", "made", "--single-file"]) == 0
    capsys.readouterr()
    text = Path("made/cluster.toml").read_text().replace("[nodes.c]", "[nodes.c]\nworkers = -1")
    text += "[limits]\nbacklog = 1"
    status, _, err = check(text)
    assert status == 1
    assert [line.split(": ")[1] for line in err.splitlines()] == [
        "limits.backlog",
        "nodes.c.workers",
    ]
    assert "workers" not in check(text, "--node", "a")[2]


@pytest.mark.parametrize(("flags", "name"), [([], "a.toml"), (["--single-file"], "cluster.toml")])
def test_generated_file_that_is_cut_before_any_table_is_invalid(tmp_path, capsys, flags, name):
    assert main(["init", str(tmp_path / "made"), "--upstream", "http://a", *flags]) == 0
    file = tmp_path / "made" / name
    assert main(["check", str(file)]) == 0
    assert "above the routes" not in capsys.readouterr().err
    text = file.read_text()
    for table in re.finditer(r"(?m)^\[", text):
        file.write_text(text[: table.start()])
        assert main(["check", str(file)]) == 1


def test_node_table_after_the_routes_gets_a_note(check):
    node, route = '[node]\ndata_dir = "data"\n', '[[route]]\npath = "/a"\n'
    assert "move [node] above" in check(route + node)[2]
    assert "move [node] above" not in check(node + route)[2]


def test_init_warns_without_store(tmp_path, capsys):
    assert main(["init", str(tmp_path / "a"), "--upstream", "http://a"]) == 0
    assert "a wrong password gets 200" in capsys.readouterr().err
    assert main(["init", str(tmp_path / "b"), "--upstream", "http://a", "--store", "/a"]) == 0
    assert main(["check", "--strict", str(tmp_path / "b/a.toml")]) == 0
    assert main(["init", str(tmp_path / "c"), "--store", "/a"]) == 2


@pytest.mark.parametrize(
    "flags", [[], ["-c", "f", "-u", "http://a"], ["-c", "f", "--log-format", "xml"], ["-c", "f", "--data-dir", ""]]
)  # fmt: skip
def test_run_rejects_invalid_flags(flags):
    handlers = {number: signal.getsignal(number) for number in (signal.SIGHUP, signal.SIGUSR1)}
    try:
        assert main(["run", *flags]) == 2
    finally:  # the subprocesses of later tests would inherit an ignored signal
        for number, handler in handlers.items():
            signal.signal(number, handler)


def test_json_logs_are_refused_where_they_would_be_lost():
    with pytest.raises(UsageError, match="writes to standard output"):
        ServerOptions().parseOptions(["crowd", "-c", "f", "--log-format", "json"])


@pytest.mark.parametrize(("flags", "expected"), [(["-c", "f"], None), (["-u", "http://a"], "/d")])
def test_directory_flag_applies_only_with_upstream(flags, expected):
    options = ServerOptions()
    options.parseOptions(["crowd", *flags, "--directory", "/d"])
    assert options.subOptions.selection().data_dir == expected


@pytest.mark.parametrize(
    ("old", "new"), [("dead orders", "dlq jobs"), ("consumer waiting", "consumer pending")]
)
def test_old_command_names_keep_working(capsys, old, new):
    with pytest.raises(SystemExit, match="0"):
        main([*old.split(), "--help"])
    assert f"usage: crowd {new}" in capsys.readouterr().out


def test_file_may_be_given_as_for_run(check, capsys):
    expected = check(ROUTE)
    for flag in ("--config", "-c"):
        assert (main(["check", flag, "f"]), *capsys.readouterr()) == expected
    assert main(["check", "--strict"]) == 2


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("validate", "`crowd check FILE`"),
        ("version", "`crowd --version`"),
        ("stop", "SIGTERM"),
        ("stauts", "`crowd status`"),
        ("xyzzy", "`crowd --help`"),
    ],
)
def test_unknown_command_gets_one_suggestion(capsys, command, advice):
    with pytest.raises(SystemExit, match="2"):
        main([command, "--config", "f"])
    assert advice in capsys.readouterr().err


@pytest.mark.parametrize(
    ("hosts", "status"), [([], 1), (["--host", "10.0.0.1", "--host", "10.0.0.2"], 0)]
)
def test_nodes_on_one_host_need_different_data_directories(check, hosts, status):
    assert main(["init", ".", "--single-file", "--nodes", "2", *hosts]) == 0
    text = Path("cluster.toml").read_text().replace('data_dir = "b"', 'data_dir = "b/../a"')
    found, _, err = check(text + CONSUMER, "--strict")
    assert (found, "nodes a and b have the same host" in err) == (status, bool(status))


@pytest.mark.parametrize("missing", ["a.key", "authority.pem", "admin.token"])
def test_secrets_flag_finds_a_file_without_which_the_node_would_not_start(check, missing):
    assert main(["init", ".", "--single-file"]) == 0
    text = Path("cluster.toml").read_text() + CONSUMER
    assert check(text, "--node", "a", "--secrets", "--strict")[0] == 0
    Path(missing).unlink()
    assert check(text, "--node", "a", "--strict")[0] == 0
    status, _, err = check(text, "--node", "a", "--secrets")
    assert (status, missing in err) == (1, True)


def test_secrets_flag_warns_of_a_peer_chain_without_its_root(check):
    for directory in (".", "other"):
        assert main(["init", directory, "--single-file"]) == 0
    Path("a.pem").write_text(Path("a.pem").read_text() + Path("authority.pem").read_text())
    text = Path("cluster.toml").read_text() + CONSUMER
    assert check(text, "--node", "a", "--secrets", "--strict")[0] == 0
    Path("other/authority.pem").replace("authority.pem")
    status, _, err = check(text, "--node", "a", "--secrets")
    assert (status, "node a: peer connections will fail" in err) == (0, True)


def test_secrets_flag_warns_of_a_consumers_missing_secret(check):
    status, _, err = check(CONSUMER + 'auth.bearer = "file:/nonexistent"', "--secrets")
    assert status == 0
    assert "refers to file:/nonexistent, which cannot be loaded" in err


@pytest.mark.parametrize("table", [
    CONSUMER.replace("http:", "https:"),
    CONSUMER + '[[route]]\npath = "/p"\nstore = false\nupstream = "https://a"\n',
])  # fmt: skip
@pytest.mark.parametrize(("setting", "problem"), [
    ('tls = { ca_file = "DIR/authority.pem", certificate = "DIR/a.pem", private_key = "DIR/a.key" }', ""),
    ('auth.bearer = "file:DIR/admin.token"', ""),
    ('tls.ca_file = "DIR/missing"', "tls.ca_file"),
    ('tls.ca_file = "DIR/empty"', "tls.ca_file"),
    ('tls = { certificate = "DIR/missing", private_key = "DIR/a.key" }', "tls.certificate"),
    ('tls = { certificate = "DIR/a.pem", private_key = "DIR/b.key" }', "does not match"),
    ('auth.bearer = "file:DIR/empty"', "empty cannot be used"),
    ('auth.bearer = "file:DIR/missing"', "cannot be loaded"),
])  # fmt: skip
def test_secrets_flag_loads_credentials_as_a_sender_does(check, tmp_path, table, setting, problem):
    assert main(["init", ".", "--single-file"]) == 0
    Path("empty").touch()
    if "upstream" in table:
        setting = setting.replace("auth.bearer", "upstream_auth.bearer")
    text = ROUTE + table + setting.replace("DIR", str(tmp_path))
    assert check(text, "--strict")[0] == 0
    status, _, err = check(text, "--secrets", "--strict")
    assert (status, err.count("WARNING")) == ((1, 1) if problem else (0, 0))
    assert problem in err


def test_secrets_flag_warns_of_a_malformed_signing_secret(check, tmp_path):
    Path("secret").write_text("not a key")
    text = f'{ROUTE}{CONSUMER}signing_secrets = "file:{tmp_path}/secret"'
    status, _, err = check(text, "--secrets", "--strict")
    assert (status, "secret cannot be used" in err, "not a key" in err) == (1, True, False)


def test_env_file_sets_variables_without_running_a_shell(check, monkeypatch):
    monkeypatch.setenv("API", "")  # so that it is restored
    monkeypatch.delenv("API")
    text = '[[consumer]]\nname = "x"\nurl = "http://${API}/"'
    assert check(text)[0] == 1
    Path("environment").write_text('# API=no\nAPI="api.example"\n')
    status, out, _ = check(text, "--env-file", "environment")
    assert (status, "http://api.example" in out) == (0, True)


@pytest.mark.parametrize(
    ("content", "is_set"),
    [
        (b"export API=secret", False),
        (b"\xef\xbb\xbfAPI=secret", False),
        (b"API: secret", False),
        (b"; a comment\r\n\r\nAPI = 'secret'\r\n", True),
    ],
)
def test_env_file_names_each_line_that_it_ignores(check, monkeypatch, content, is_set):
    monkeypatch.setenv("API", "")
    Path("environment").write_bytes(content)
    text = '[[consumer]]\nname = "x"\nurl = "http://${API:-default}/"'
    _, out, err = check(text, "--env-file", "environment")
    assert ("http://secret" in out, "line 1 sets no variable" not in err) == (is_set, is_set)
    assert "=secret" not in err


def test_empty_token_file_is_an_error_even_without_the_secrets_flag(check):
    assert main(["init", ".", "--single-file"]) == 0
    Path("admin.token").write_text("")
    status, _, err = check(Path("cluster.toml").read_text())
    assert (status, "cannot load the token" in err) == (1, True)


@pytest.mark.parametrize(
    ("path", "status"), [(".", 1), ("missing/a.log", 1), ("a.log", 0), ("stdout", 0)]
)
def test_access_log_that_cannot_be_opened_gets_a_warning(check, path, status):
    found, _, err = check(
        f'[node]\naccess_log = "{path}"\n{ROUTE}{CONSUMER}', "--strict", "--secrets"
    )
    assert (found, "every line is dropped" in err) == (status, bool(status))


def test_allow_from_is_summarized_and_host_bits_are_explained(check):
    assert "; allows only 10.0.0.0/8" in check(f'{ROUTE}allow_from = ["10.0.0.0/8"]')[1]
    assert "without host bits" in check(f'{ROUTE}allow_from = ["10.0.0.1/8"]')[2]


def test_methods_that_stay_open_on_a_guarded_path_are_listed(tmp_path, capsys):
    key = f'key = [{{ name = "shop", sha256 = ["{"0" * 64}"] }}]'
    upstream = 'upstream = "http://api.test"'
    (file := tmp_path / "crowd.toml").write_text(f"""
        [[route]]
        path = "/shops/<int:shop>/leads"
        methods = ["POST"]
        reads = "proxy"
        {upstream}
        {key}
        [[route]]
        path = "/internal"
        allow_from = "10.0.0.0/8"
        [[route]]
        path = "/<path:rest>"
        store = false
        {upstream}
    """)
    assert main(["check", "--json", str(file)]) == 0
    leads = "/shops/<int:shop>/leads"
    assert json.loads(capsys.readouterr().out)["open_methods"] == {
        leads: dict.fromkeys(["GET", "HEAD"], leads) | dict.fromkeys(["DELETE", "PATCH", "PUT", "*"], "/<path:rest>")
    }  # fmt: skip
    assert main(["check", str(file)]) == 0
    assert (
        "DELETE, PATCH, PUT, other methods, through route /<path:rest>" in capsys.readouterr().out
    )


def test_open_route_that_takes_precedence_within_a_guarded_one_is_listed(tmp_path, capsys):
    guarded, paths = "/<tenant>/admin/<path:rest>", ["/api/<path:rest>", "/a/b", "/<t>/admin/login"]
    routes = "".join(f'[[route]]\npath = "{each}"\n' for each in [*paths, guarded])
    (file := tmp_path / "crowd.toml").write_text(f'{routes}allow_from = "10.0.0.0/8"')
    assert main(["check", "--json", str(file)]) == 0
    assert json.loads(capsys.readouterr().out)["open_routes"] == {guarded: [paths[0], paths[2]]}


@pytest.mark.parametrize(
    ("content", "is_usable"), [("token", True), ("two\nlines", False), (None, False)]
)
def test_json_lists_the_named_files_and_those_that_are_unusable(
    tmp_path, capsys, content, is_usable
):
    secret, file = tmp_path / "secret", tmp_path / "node.toml"
    if content is not None:
        secret.write_text(content)
    (tmp_path / "page").write_text("Thanks")
    file.write_text(
        'node.data_dir = "data"\n[[route]]\npath = "/a"\nresponse.file = "page"\n'
        f'[[consumer]]\nname = "api"\nurl = "https://api.example"\nauth.bearer = "file:{secret}"\n'
    )
    assert main(["check", "--json", "--secrets", str(file)]) == 0
    verdict = json.loads(capsys.readouterr().out)
    assert verdict["files"] == [str(secret), "page"]
    assert (not verdict["unusable"]) == is_usable


def test_summary_names_the_table(check):
    text = '[[consumer]]\nname = "a"\nurl = "postgresql://db/shop"\npostgresql.table = "leads"'
    assert "delivers all routes to postgresql://db, table leads\n" in check(text)[1]


def test_unreadable_notify_url_fails_the_check_of_secrets_as_it_fails_a_start(check):
    text = '[notify]\nurl = "env:CROWD_TEST_UNSET"'
    assert (check(text)[0], check(text, "--secrets")[0]) == (0, 1)
