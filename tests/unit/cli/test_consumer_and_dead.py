"""`crowd consumer` and `crowd dlq`, run against a fake admin port over a real socket."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs, urlsplit

import pytest

from crowd.cli import build_parser, main
from crowd.cli.admin_client import AdminClientError, AdminEndpoint
from crowd.cli.commands.dlq import fetch_jobs_from_all_nodes
from crowd.cli.consumer_display import describe_state, format_consumer_table
from crowd.cli.terminal import format_table
from crowd.config.definition_json import definition_to_json
from crowd.config.loader import read_consumer
from tests.integration.cluster import free_ports
from tests.unit.cli import fake_admin

TOKEN = "5e" * 32


def consumer(name="audit", **facts):
    return {
        "name": name, "url": "http://h", "watermark": 7, "backlog": 3, "paused": False,
        "letters": {"dead": 2, "parked": 0, "skipped": 1}, "delivery": {"silent": False},
        "definition": definition_to_json(read_consumer({"name": name, "url": "http://h"}, "t", None)),
    } | facts  # fmt: skip


def letter(number):
    return {
        "number": number, "consumer": "audit", "id": f"0123abcd-{number:016x}", "position": number,
        "state": "dead", "target": None, "reason": "answer", "status": 422, "words": "no\x1b[2J",
        "attempts": 1, "first_us": 1, "last_us": 2, "buried_us": 1_795_521_600_000_000, "size": 9,
        "sha256": "ab" * 32,
    }  # fmt: skip


class FakeAdminApi:
    """Fake admin port with scripted data and responses. It records the requests it receives."""

    def __init__(self):
        self.requests = []
        self.status = fake_admin.status(format={"members": {"a": 6}})
        self.consumers = [consumer()]
        self.letters = [letter(number) for number in range(1, 2_501)]
        self.message = {
            "method": "POST", "target": "/leads", "headers": [["X-Odd", "\x1b]0;x\x07"]],
            "body_bytes": 2, "body": "aGk=", "text": "hi",
        }  # fmt: skip
        self.error_response = None
        self.responses = []
        self.on_change = lambda path: None
        self.jobs = [{"order": 1, "done": 2, "ended": True, "problem": None}]
        port = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                parts = urlsplit(self.path)
                query = {key: values[0] for key, values in parse_qs(parts.query).items()}
                self.reply(*port.get(parts.path, query, self.headers["Authorization"]))

            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"] or 0))
                port.requests.append(
                    (self.path, json.loads(body or b"null"), self.headers["Authorization"])
                )
                if port.error_response is not None:
                    self.reply(*port.error_response)
                    return
                if self.path != "/api/check/consumer":
                    port.on_change(self.path)
                self.reply(*(port.responses or [(202, {"order": 1, "through": 20})]).pop(0))

            def reply(self, status, value):
                data = json.dumps(value).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(data)))
                self.end_headers()
                self.wfile.write(data)

            def log_message(self, *_):
                pass

        self._server = HTTPServer(("127.0.0.1", 0), Handler)
        self.admin = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def get(self, path, query, token):
        if path == "/api/status":
            return 200, self.status
        if path == "/api/consumers":
            return 200, {"consumers": self.consumers}
        assert token == f"Bearer {TOKEN}"
        if path == "/api/dead":
            self.requests.append((path, query))
            after, limit = int(query["after"]), int(query["limit"])
            page = [one for one in self.letters if one["number"] > after][:limit]
            more = page and page[-1] is not self.letters[-1]
            return 200, {"letters": page, "next": page[-1]["number"] if more else None}
        documents = {
            "/api/dead/orders": {"orders": self.jobs},
            "/api/dead/7": {"letter": letter(7), "message": self.message},
            f"/api/find/{letter(7)['id']}": {"found": {"consumers": [{"letter": 7}, {}]}},
        }
        if path in documents:
            return 200, documents[path]
        return 404, {"title": "There is no such dead letter", "detail": "found no letter"}

    def close(self):
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


@pytest.fixture
def port():
    port = FakeAdminApi()
    yield port
    port.close()


@pytest.fixture
def run(port, tmp_path, capsys):
    token = tmp_path / "token"
    token.write_text(TOKEN + "\n")

    def run(*arguments, status=0, token=token, errors=False):
        where = ["--admin", port.admin]
        reads = arguments[0] == "consumer" and arguments[1] in {"list", "show"}
        if token is not None and not reads:
            where += ["--token-file", str(token)]
        found = main([*arguments, *where])
        out, err = capsys.readouterr()
        assert found == status, (out, err)
        return err if status or errors else out

    return run


# --- crowd consumer -------------------------------------------------------------------------------


def test_consumers_are_listed_as_text_and_json(run, port):
    assert run("consumer", "list").splitlines() == [
        "name   state    backlog  dead  parked  skipped  url",
        "audit  healthy        3     2       0        1  http://h",
    ]
    assert json.loads(run("consumer", "list", "--json")) == port.consumers
    assert json.loads(run("consumer", "show", "audit", "--json")) == port.consumers[0]
    shown = run("consumer", "show", "audit").splitlines()
    assert shown[:3] == [
        "# state: healthy",
        "# backlog: 3",
        "# dead letters: 2; parked: 0; skipped: 1",
    ]
    assert shown[-3:] == ["[[consumer]]", 'name = "audit"', 'url = "http://h"']
    assert "existing consumers: audit" in run("consumer", "show", "other", status=1)


def test_list_and_show_count_replayed_dead_letters(run, port):
    port.consumers = [consumer(backlog=0, replaying=7, delivery={"last_problem": "503"})]
    assert "audit: retrying; the last attempt failed: 503" in run("consumer", "list")
    assert "audit: replayed dead letters not yet delivered: 7" in run("consumer", "list")
    assert "# replayed dead letters not yet delivered: 7" in run("consumer", "show", "audit")


def test_list_shows_every_url():
    _, line = format_consumer_table([consumer(urls=["http://a", "http://b"])])
    assert line.endswith("http://a, http://b")


def test_consumer_state_is_summarized_in_the_list():
    states = (
        consumer(paused=True),
        consumer(delivery={"held": "held: 401", "silent": True}),
        consumer(delivery={"silent": True}),
        consumer(delivery=None, letters={}),
    )
    _, *lines, below = format_consumer_table(states)
    assert [line.split("  ")[1].strip() for line in lines] == [
        "paused", "circuit breaker open", "not responding", "healthy",
    ]  # fmt: skip
    assert below == "audit: held: 401"
    assert format_consumer_table([]) == ["no consumers"]
    assert format_table(("a", "b"), []) == ["a  b"]


def test_suspended_delivery_is_not_listed_as_an_open_breaker():
    delivery = {"held": "earlier attempts are finishing", "breaker": "closed", "troubles": {}}
    _, line, below = format_consumer_table([consumer(delivery=delivery)])
    assert (line.split()[1], below) == ("waiting", "audit: earlier attempts are finishing")


def test_resume_names_the_paused_replay_that_it_also_resumes(run, port):
    port.consumers.append(consumer(name="audit-replay", replay_of="audit", paused=True))
    assert "crowd replay pause audit-replay" in run("consumer", "resume", "audit", errors=True)


@pytest.mark.parametrize("url", ["void:", "http://audit"])
def test_resume_says_that_void_discards_the_backlog(run, port, url):
    port.consumers[0].update(url=url, paused=True)
    port.on_change = lambda _: port.consumers[0].update(paused=False)
    assert ("discards" in run("consumer", "resume", "audit", errors=True)) == (url == "void:")


@pytest.mark.parametrize(("own", "in_replay"), [({"replaying": 2}, 0), ({}, 2)])
def test_resume_counts_the_redeliveries_that_void_discards(run, port, own, in_replay):
    port.consumers[0].update(url="void:", paused=True, backlog=0, letters={}, **own)
    replay = consumer(name="audit-replay", replay_of="audit", paused=True)
    port.consumers.append(replay | {"url": "void:", "backlog": in_replay, "letters": {}})
    port.on_change = lambda _: port.consumers[0].update(paused=False)
    assert "discards 2 pending messages" in run("consumer", "resume", "audit", errors=True)


def test_pause_and_resume_wait_until_applied(run, port):
    port.on_change = lambda path: port.consumers[0].update(paused=path.endswith("pause"))
    assert run("consumer", "pause", "audit") == "consumer audit paused\n"
    assert run("consumer", "resume", "audit") == "consumer audit resumed\n"
    assert port.requests == [
        ("/api/consumers/audit/pause", None, f"Bearer {TOKEN}"),
        ("/api/consumers/audit/resume", None, f"Bearer {TOKEN}"),
    ]
    port.on_change = lambda path: None
    assert "timed out after 0 s" in run("consumer", "pause", "audit", "--wait", "0 s", status=1)


def test_skip_requires_confirmation(run, port, monkeypatch):
    port.on_change = lambda path: port.consumers[0].update(watermark=20)
    assert "pass --yes" in run("consumer", "skip", "audit", status=1)
    assert port.requests == []
    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    monkeypatch.setattr("builtins.input", lambda _: "no")
    assert run("consumer", "skip", "audit", status=1) == "nothing was changed\n"
    assert port.requests == []
    monkeypatch.setattr("builtins.input", lambda _: "yes")
    output = run("consumer", "skip", "audit", "--through", "20")
    assert "audit has 3 pending messages; those up to position 20 will be skipped" in output
    assert output.endswith("consumer audit skipped messages up to position 20\n")
    assert run("consumer", "skip", "audit", "--yes").startswith("consumer audit skipped")
    assert [request[1] for request in port.requests] == [{"through": 20}, None]


def test_removing_a_consumer_with_backlog_requires_backlog_drop(run, port):
    port.on_change = lambda path: port.consumers.clear()
    output = run("consumer", "remove", "audit", status=1)
    assert output.startswith("removing audit would drop 3 pending messages")
    assert port.requests == []
    output = run("consumer", "remove", "audit", "--backlog", "drop")
    assert output.startswith("consumer audit removed; if a configuration file still has")
    assert port.requests[-1][1] == {"backlog": "drop"}
    port.consumers.append(consumer())
    errors = run("consumer", "remove", "audit", "--backlog", "drop", errors=True)
    assert "dropped its backlog, which had 3 pending messages" in errors
    port.consumers.append(consumer(backlog=0))
    run("consumer", "remove", "audit")
    assert port.requests[-1][1] is None
    assert "existing consumers: none" in run("consumer", "remove", "audit", status=1)


def test_removal_reports_a_route_that_it_leaves_without_a_consumer(run, port):
    def remove(path):
        port.consumers.clear()
        port.status["unclaimed"] = "no consumer subscribes to /leads"

    port.on_change = remove
    arguments = "consumer", "remove", "audit", "--backlog", "drop"
    assert "warning: no consumer subscribes to /leads" in run(*arguments, errors=True)
    port.consumers.append(consumer())
    assert "no consumer subscribes" not in run(*arguments, errors=True)


def test_consumers_of_a_file_are_applied(run, port, tmp_path):
    file = tmp_path / "file.toml"
    file.write_text(
        '[node]\ndirectory = "d"\n[[consumer]]\nname = "audit"\nurl = "http://h"\n'
        '[[consumer]]\nname = "new"\nurl = "http://h"\nroutes = ["/x"]\n'
    )
    definition = read_consumer({"name": "new", "url": "http://h", "routes": ["/x"]}, "t", None)
    port.on_change = lambda path: port.consumers.append(
        consumer("new", definition=json.loads(json.dumps(definition_to_json(definition))))
    )
    assert run("consumer", "apply", str(file)).splitlines() == [
        f"consumer audit configured from {file}", f"consumer new configured from {file}",
    ]  # fmt: skip
    new = {"name": "new", "url": "http://h", "routes": ["/x"]}
    assert [request[:2] for request in port.requests] == [
        ("/api/check/consumer", {"name": "audit", "url": "http://h"}),
        ("/api/check/consumer", new),
        ("/api/consumers", {"name": "audit", "url": "http://h"}),
        ("/api/consumers", new),
    ]


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [
        ([200, 400], "Nothing was changed"),
        ([404, 202, 400], "partly applied"),
        ([404, 400], "without a check"),
    ],
    ids=["checked", "older node", "its warning"],
)
def test_rejection_of_a_later_table_says_what_was_changed(run, port, tmp_path, statuses, expected):
    file = tmp_path / "file.toml"
    file.write_text(
        "".join(f'[[consumer]]\nname = "{x}"\nurl = "http://h"\n' for x in ("audit", "new"))
    )
    port.responses = [(each, {}) for each in statuses]
    assert expected in run("consumer", "apply", str(file), status=1)
    assert len(port.requests) == len(statuses)


@pytest.mark.parametrize("route", ["", '[[route]]\npath = "/a"\n'])
@pytest.mark.parametrize("flags", [[], ["--force"]])
def test_drop_needs_force_only_if_the_file_has_routes(run, port, tmp_path, route, flags):
    file, is_refused = tmp_path / "file.toml", bool(route and not flags)
    file.write_text(f'{route}[[consumer]]\nname = "audit"\nurl = "http://h"')
    port.responses = [(200, {"lost_routes": ["/b"], "routes_digests": {"a": "other"}})]
    port.responses.append((202, {"consumers": [{}]}))
    output = run("consumer", "apply", str(file), *flags, status=is_refused)
    assert ("would drop the messages on /b" in output) == is_refused
    assert len(port.requests) == 2 - is_refused


@pytest.mark.parametrize(
    ("newest_format", "facts", "table", "is_refused"),
    [
        (3, {}, 'filter = {"json:/t" = "typo"}', True),
        (3, {}, 'filter = {"json:/t" = "order"}\nexclude = {"json:/u" = "x"}', True),
        (3, {"name": "audit-replay-1", "replay_of": "audit"}, 'filter = {"json:/t" = "x"}', True),
        (3, {"backlog": 0}, 'filter = {"json:/t" = "typo"}', False),
        (3, {}, 'filter = {"json:/t" = "order"}\nconcurrency = 2', False),
        (3, {}, "", False),
        (4, {}, 'filter = {"json:/t" = "typo"}', False),  # the node decides
    ],
)
def test_older_node_is_not_sent_a_new_filter_for_a_backlog(
    run, port, tmp_path, newest_format, facts, table, is_refused
):
    old = {"name": "audit", "url": "http://h", "filter": {"json:/t": "order"}}
    definition = definition_to_json(read_consumer(old, "t", None))
    port.consumers = [consumer(definition=definition) | facts]
    port.status = fake_admin.status(format={"members": {"a": newest_format}})
    port.error_response = (409, {"title": "Received"})
    file = tmp_path / "file.toml"
    file.write_text(f'[[consumer]]\nname = "audit"\nurl = "http://h"\n{table}\n')
    output = run("consumer", "apply", str(file), status=1)
    assert ("because a runs an older version of crowd" in output) == is_refused
    assert len(port.requests) == (not is_refused)


def test_tables_that_give_up_messages_are_sent_together(run, port, tmp_path):
    file, names = tmp_path / "file.toml", ("audit", "crm")
    file.write_text("".join(f'[[consumer]]\nname = "{x}"\nurl = "http://h"\n' for x in names))
    port.consumers = list(map(consumer, names))
    port.responses = [(200, {"narrows_filter": True})] * 2 + [(202, {"consumers": [{}, {}]})]
    assert run("consumer", "apply", str(file)).count("configured") == 2
    tables = [{"name": name, "url": "http://h"} for name in names]
    assert port.requests[-1][:2] == ("/api/apply/consumers", tables)


@pytest.mark.parametrize("effect", [{"narrows_filter": True}, {"discarding_options": ["url"]}])
@pytest.mark.parametrize(
    ("flags", "path"), [((), "/api/apply/consumers"), (("--force",), "/api/consumers")]
)
def test_node_checks_a_table_that_gives_up_messages(run, port, tmp_path, effect, flags, path):
    file = tmp_path / "file.toml"
    file.write_text('[[consumer]]\nname = "audit"\nurl = "http://h"\n')
    port.consumers = [consumer("audit")]
    port.responses = [(200, effect), (202, {"consumers": [{}]})]
    run("consumer", "apply", str(file), *flags)
    assert port.requests[-1][0] == path


@pytest.mark.parametrize("has_other", [False, True])
def test_apply_names_a_route_that_it_leaves_without_a_consumer(run, port, tmp_path, has_other):
    file, table = tmp_path / "file.toml", {"name": "audit", "url": "http://h", "routes": ["/a"]}
    file.write_text('[[consumer]]\nname = "audit"\nurl = "http://h"\nroutes = ["/a"]\n')
    definition = json.loads(json.dumps(definition_to_json(read_consumer(table, "t", None))))
    port.consumers = [consumer(definition=definition), *[consumer("crm")] * has_other]
    port.responses = [(200, {"lost_routes": ["/b"]}), (202, {"consumers": [{}]})]
    errors = run("consumer", "apply", str(file), errors=True)
    assert ("no consumer subscribes to /b" in errors) != has_other


def test_apply_says_that_it_could_not_check_the_routes(run, port, tmp_path):
    file = tmp_path / "file.toml"
    file.write_text('[[consumer]]\nname = "audit"\nurl = "http://h"\n')
    port.responses = [(200, {"lost_routes": ["/b"]}), (202, {"consumers": [{}]})]
    listings, get = iter([True, True]), port.get  # before the change, and to confirm it

    def get_until_confirmed(path, *more):
        is_available = path != "/api/consumers" or next(listings, False)
        return get(path, *more) if is_available else (503, {"title": "Unavailable"})

    port.get = get_until_confirmed
    assert "cannot check that every route" in run("consumer", "apply", str(file), errors=True)


@pytest.mark.parametrize("effects", [{}, {"narrows_filter": True}])
def test_apply_fails_at_once_if_its_request_has_ended(run, port, tmp_path, effects):
    file = tmp_path / "file.toml"
    file.write_text('[[consumer]]\nname = "audit"\nurl = "http://other"\n')
    port.consumers = [consumer("audit") | {"ended_requests": ["7", "8"]}]
    port.responses = [(200, effects), (202, {"consumers": [{}], "request": "7"})]
    assert "audit is not in force" in run("consumer", "apply", str(file), status=1)


def test_apply_warns_about_an_option_without_effect(port, tmp_path, capsys):
    file, token = tmp_path / "file.toml", tmp_path / "token"
    token.write_text(TOKEN)
    file.write_text(
        '[[consumer]]\nname = "audit"\nurl = "http://h"\npass_headers = ["Content-Type"]'
    )
    where = ["--admin", port.admin, "--token-file", str(token)]
    assert main(["consumer", "apply", str(file), *where]) == 0
    assert f"WARNING: {file}: consumer[audit].pass_headers has no effect" in capsys.readouterr().err


def test_changing_from_of_an_existing_consumer_suggests_replay(run, port, tmp_path):
    file = tmp_path / "file.toml"
    file.write_text('[[consumer]]\nname = "audit"\nurl = "http://h"\nfrom = "beginning"\n')
    definition = read_consumer({"name": "audit", "url": "http://h", "from": "beginning"}, "t", None)
    port.on_change = lambda path: port.consumers.append(
        consumer(definition=definition_to_json(definition))
    )
    assert "`crowd replay audit` to deliver earlier messages" in run("consumer", "apply", str(file))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "found no [[consumer]]"),
        ("consumer = 4", "found no [[consumer]]"),
        ("consumer = [", "found invalid TOML"),
        ('[[consumer]]\nname = "x"\n[[consumer]]\nurl = "h"\n', "url: found"),
        ('[[consumer]]\nname = "x"\nurl = "http://h"\n' * 2, 'found "x" twice'),
        ('[[consumer]]\nname = "x"\nurl = "http://h"\nrate = 2026-01-01\n', "rate: found"),
    ],
)
def test_invalid_file_sends_no_request(run, port, tmp_path, text, expected):
    file = tmp_path / "file.toml"
    file.write_text(text)
    output = run("consumer", "apply", str(file), status=1)
    assert expected in output
    assert output.startswith(str(file))
    assert port.requests == []


def test_rejection_by_the_node_is_reported(run, port):
    port.error_response = (
        409,
        {"title": "This cannot be changed so now", "detail": "found 16 orders"},
    )
    output = run("dead", "replay", "7", status=1)
    assert output == f"{port.admin}: This cannot be changed so now: found 16 orders\n"
    port.error_response = (500, [])
    assert run("consumer", "pause", "audit", status=1).endswith("responded with HTTP 500\n")
    assert "pass --token-file" in run("consumer", "pause", "audit", status=1, token=None)


# --- crowd dead -----------------------------------------------------------------------------------


def test_dead_letters_are_listed_page_by_page(run, port):
    lines = run("dead", "list", "--limit", "2", "--after", "5").splitlines()
    assert lines[0].split() == [
        "number", "consumer", "state", "reason", "status", "attempts", "dead-lettered", "size", "id",
    ]  # fmt: skip
    assert lines[1].split() == [
        "6", "audit", "dead", "answer", "422", "1", "2026-11-24T12:00:00Z", "9",
        "0123abcd-0000000000000006",
    ]  # fmt: skip
    assert lines[3] == "more: --after 7"
    port.requests.clear()
    found = json.loads(run("dead", "list", "--limit", "9999", "--json", "--consumer", "audit"))
    assert ([one["number"] for one in found["letters"]], found["next"]) == (
        list(range(1, 2_501)), None,
    )  # fmt: skip
    assert [request[1]["limit"] for request in port.requests] == ["1000", "1000", "1000"]
    assert all(request[1]["consumer"] == "audit" for request in port.requests)
    port.letters = []
    assert run("dead", "list") == "no dead letters\n"


def test_dead_letter_list_continues_after_a_message_id(run):
    output = run("dead", "list", "--after", letter(7)["id"], "--limit", "1", "--json")
    assert json.loads(output)["letters"] == [letter(8)]


def test_jobs_are_listed_with_their_state(run, port):
    port.jobs[0] |= {"kind": "purge", "ended": False}
    assert run("dead", "orders").split()[5:] == [port.admin, "1", "purge", "2", "running"]


def test_running_jobs_are_named_although_a_node_is_down(port, tmp_path):
    port.jobs[0] |= {"kind": "purge", "ended": False}
    down, token = f"http://127.0.0.1:{free_ports(1)}", tmp_path / "token"
    token.write_text(TOKEN)
    with pytest.raises(AdminClientError) as raised:
        fetch_jobs_from_all_nodes([AdminEndpoint(each, token) for each in (down, port.admin)])
    assert down in str(raised.value)
    assert f"job 1 on {port.admin}" in str(raised.value)


def test_terminal_control_characters_in_a_dead_letter_are_escaped(run, port):
    shown = run("dead", "show", "7")
    assert "dead letter 7, consumer audit, state dead" in shown
    assert "last response: no\\x1b[2J" in shown
    assert "X-Odd: \\x1b]0;x\\x07" in shown
    assert shown.endswith("\n\nhi\n")
    assert json.loads(run("dead", "show", "7", "--json"))["message"] == port.message
    port.message["text"] = "12\u00a0€\t\u202eoh"
    assert run("dead", "show", "7").endswith("\n\n12\\xa0€\t\\u202eoh\n")
    del port.message["text"]
    assert "(2 bytes of binary data; use --json to get them)" in run("dead", "show", "7")
    port.message["decoded"] = {"coding": "gzip", "text": "hi\n\x1b", "is_whole": False}
    shown = run("dead", "show", "7")
    assert shown.endswith("\n\nhi\n\\x1b\n(decoded from 2 bytes of gzip, truncated)\n")
    assert "There is no such dead letter" in run("dead", "show", "8", status=1)


def test_dead_letter_replay_waits_for_the_job_to_end(run, port):
    output = run("dead", "replay", "7", "9", "--to", "other", "--rate", "5/s")
    assert output == "2 dead letters queued for redelivery\n"
    run("dead", "replay", "--consumer", "audit", "--all", "--reason", "age")
    assert [request[1] for request in port.requests] == [
        {"letters": [7, 9], "rate": "5/s", "to": "other"},
        {"all": True, "consumer": "audit", "reason": "age"},
    ]
    port.jobs[0] = {"order": 1, "done": 1, "ended": False, "problem": None}
    output = run("dead", "replay", "7", "--wait", "0 s", status=1)
    assert output == (
        f"timed out after 0 s: job 1 is still running on {port.admin}, 1 dead letter so far; "
        "follow it with `crowd dlq jobs`\n"
    )
    port.jobs[0] |= {"ended": True, "problem": "stopped"}
    assert run("dead", "replay", "7", status=1) == "job 1 stopped after 1 dead letter: stopped\n"
    port.jobs.clear()
    lost = run("dead", "replay", "7", status=1)
    assert "job 1 no longer exists" in lost
    assert "repeat the command" in lost


@pytest.mark.parametrize("name", ["Authorization", "COOKIE", "proxy-authorization"])
def test_credentials_are_masked_unless_revealed(run, port, name):
    port.message["headers"] = [[name, "s3cret"], [name, "s3cret"], ["Accept", "*/*"]]
    masked = run("dead", "show", "7")
    assert "s3cret" not in masked
    assert "Accept: */*" in masked
    assert run("dead", "show", "7", "--reveal").count(f"{name}: s3cret") == 2
    assert json.loads(run("dead", "show", "7", "--json"))["message"] == port.message


def test_a_stale_node_fails_every_dead_letter_command(run, port, monkeypatch):
    fake_admin.use_fake_time(monkeypatch)
    port.status = fake_admin.status(leader=None)
    for command in (("replay", "7"), ("purge", "7", "--yes")):
        assert "so nothing was changed" in run("dead", *command, status=1)
    assert port.requests == []
    for command in (("list", "--json"), ("show", "7")):
        assert "may be incomplete or out of date" in run("dead", *command, status=1)


def test_purge_requires_confirmation(run, port):
    assert "pass --yes" in run("dead", "purge", "7", status=1)
    assert port.requests == []
    assert run("dead", "purge", "7", "--yes") == "2 dead letters purged\n"
    assert port.requests[-1][:2] == ("/api/dead/purge", {"letters": [7]})


@pytest.mark.parametrize(
    "arguments",
    [
        [], ["--all"], ["--consumer", "audit"], ["7", "--all"], ["7", "--consumer", "audit"],
        ["7", "--all", "--consumer", "audit"], ["7", "--state", "dead"],
    ],
)  # fmt: skip
def test_invalid_dead_letter_selection_sends_no_request(run, port, arguments):
    for verb in ("replay", "purge"):
        output = run("dead", verb, *arguments, status=2)
        assert (
            output
            == "give either dead letter numbers or --consumer NAME --all; filters such as --since need --all\n"
        )
    assert port.requests == []


@pytest.mark.parametrize(
    "arguments",
    [
        ["dead", "list", "--limit", "0"], ["dead", "list", "--state", "gone"],
        ["dead", "show", "x"], ["consumer", "remove", "audit", "--backlog", "keep"],
        ["consumer", "pause"], ["consumer", "skip", "audit", "--wait", "5"],
    ],
)  # fmt: skip
def test_wrong_arguments_are_refused(arguments, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(arguments)
    assert "usage: crowd" in capsys.readouterr().err


@pytest.mark.parametrize(("before", "after"), [(True, False), (True, True), (False, False)])
def test_apply_reports_the_end_of_the_downgrade_option(port, tmp_path, capsys, before, after):
    file, token = tmp_path / "file.toml", tmp_path / "token"
    token.write_text(TOKEN)
    file.write_text('[[consumer]]\nname = "audit"\nurl = "http://h"')
    port.status["format"]["can_go_back"] = before
    port.on_change = lambda _: port.status["format"].update(can_go_back=after)
    where = ["--admin", port.admin, "--token-file", str(token)]
    assert main(["consumer", "apply", str(file), *where]) == 0
    assert ("rules out a downgrade" in capsys.readouterr().err) == (before != after)


def test_removal_reports_the_redeliveries_that_it_ends(port, tmp_path, capsys):
    (token := tmp_path / "token").write_text(TOKEN)
    port.consumers = [consumer(backlog=0, replaying=7, letters={"parked": 2})]
    port.on_change = lambda _: port.consumers.clear()
    where = ["--admin", port.admin, "--token-file", str(token)]
    assert main(["consumer", "remove", "audit", *where]) == 0
    assert "9 parked or replayed messages" in capsys.readouterr().err


def test_removal_reports_the_replays_that_it_cancels(port, tmp_path, capsys):
    (token := tmp_path / "token").write_text(TOKEN)
    port.consumers = [consumer(backlog=0), consumer(name="r-1", replay_of="audit", backlog=4)]
    port.consumers[1] |= {"letters": {"dead": 2}, "redirects": {"unconfirmed": 3}}
    port.on_change = lambda _: port.consumers.clear()
    where = ["--admin", port.admin, "--token-file", str(token)]
    assert main(["consumer", "remove", "audit", *where]) == 0
    warnings = capsys.readouterr().err
    for text in ("r-1, which had 4 pending", "r-1 has 2 dead letters", "r-1 has 3 unconfirmed"):
        assert text in warnings


def test_skip_reports_the_messages_that_the_consumer_still_gets(port, tmp_path, capsys):
    (token := tmp_path / "token").write_text(TOKEN)
    port.consumers = [consumer(watermark=20, replaying=5), consumer("r-1", replay_of="audit")]
    where = ["--admin", port.admin, "--token-file", str(token)]
    assert main(["consumer", "skip", "audit", "--yes", *where]) == 0
    warnings = capsys.readouterr().err
    assert "not skip 5 parked or replayed" in warnings
    assert "3 pending messages of a replay; run `crowd replay cancel r-1`" in warnings


@pytest.mark.parametrize(("flag", "value"), [("--owner=removed", True), ("--owner=current", False)])
def test_choice_between_consumers_of_one_name_reaches_the_node(run, port, flag, value):
    port.letters = [letter(1) | {"removed": value}]
    assert ("consumer removed" in run("dlq", "list", flag)) == value
    run("dlq", "purge", "--consumer", "audit", "--all", "--yes", flag)
    assert [each[1]["removed"] for each in port.requests] == [json.dumps(value), value]


@pytest.mark.parametrize("command", ["list", "replay", "purge"])
def test_released_abbreviation_of_reason_is_unambiguous(command):
    assert build_parser("dlq").parse_args(["dlq", command, "--re", "age"]).reason == "age"


@pytest.mark.parametrize(("attempts", "state"), [(0, "retrying"), (3, "healthy")])
def test_retry_from_a_previous_leader_is_not_healthy(attempts, state):
    delivery = {"waiting": 1, "attempts": attempts, "last_problem": ""}
    assert describe_state({"paused": False, "backlog": 9, "delivery": delivery}).startswith(state)


@pytest.mark.parametrize("problem", ["", "answered 422"])
def test_consumer_behind_a_dead_letter_is_neither_healthy_nor_retrying(problem):
    delivery = {"waiting": 0, "attempts": 3, "last_problem": problem, "blocked": True}
    state = describe_state({"paused": False, "backlog": 9, "delivery": delivery})
    assert state.partition(";")[0] == "blocked by a dead letter"
