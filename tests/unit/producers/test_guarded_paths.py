"""No spelling of a path or header gets a request past a route's guards, through the real server."""

from __future__ import annotations

import gzip
import hashlib
import posixpath
import random
import re
from urllib.parse import unquote

import pytest

from crowd.model.message_view import MessageView
from crowd.model.selector import MessageFieldSelector
from tests.unit.producers.access_control import Node

KEY = "crowd_secret"
KEYED = f'key = [{{ name = "shop", sha256 = ["{hashlib.sha256(KEY.encode()).hexdigest()}"] }}]\n'
WITH_KEY = f"Authorization: Bearer {KEY}"
INTERNAL = 'allow_from = ["10.0.0.0/8", "192.0.2.7"]\n'  # includes the balancer
OUTSIDER, INSIDER = "X-Forwarded-For: 203.0.113.9", "X-Forwarded-For: 10.1.2.3"
BEHIND_BALANCER = 'trusted_proxies = ["192.0.2.7"]'


def stored(path, settings=""):
    return f'[[route]]\npath = "{path}"\n{settings}'


def proxied(path, settings=""):
    return stored(path, f'store = false\nupstream = "http://api.test"\n{settings}')


CATCH_ALL = proxied("/<path:rest>")


class Server(Node):
    """`settings` continue the route ``/leads``."""

    def __init__(self, directory, settings):
        super().__init__(directory, settings, BEHIND_BALANCER)
        self.stored_on = []
        self.log.route_id = lambda path: self.stored_on.append(path) or 1

    def result_of(self, line, *headers, **options):
        """Return the route that stored a request, "proxied", or the status of its rejection."""
        count = len(self.log.submitted) + len(self.log.groups)
        client = self.send(*headers, line=line, **options)
        if self.upstream.connecting_to:
            self.forwarded = self.proxied_request()
            result = "proxied"
        elif len(self.log.submitted) + len(self.log.groups) > count:
            result = self.stored_on[-1]
            self.log.accept_all()
        else:
            result = int(client.pop_written().split()[1])
        client.channel.connectionLost()
        self.reactor.advance(0)
        return result


@pytest.mark.parametrize(
    ("line", "without_guards", "with_key", "without_key"),
    [
        ("POST /leads;jsessionid=1A", "/leads", "/leads", 401),
        ("POST /leads//", "/leads", "/leads", 401),
        ("POST /./leads", "/leads", "/leads", 401),
        ("post /Leads/", "proxied", "/leads", 401),
        ("POST /x/../leads", "proxied", 400, 400),
        ("POST /leads;%2Fx", "proxied", 400, 400),
        ("POST /leads.json", "proxied", 400, 400),
        ("POST /leads%20", "proxied", 400, 400),
        ("POST /index.php/leads", "proxied", 400, 400),
        ("POST /index.phpleads", "proxied", 400, 400),
        ("POST /leads/7", "proxied", "proxied", "proxied"),
        ("POST /leadsheet", "proxied", "proxied", "proxied"),
        ("GET /leads", "proxied", "proxied", "proxied"),
        ("GET /Leads.json", "proxied", "proxied", "proxied"),
    ],
)
def test_ambiguous_path_is_rejected_only_if_its_guards_differ(
    tmp_path, line, without_guards, with_key, without_key
):
    assert Server(tmp_path, CATCH_ALL).result_of(line) == without_guards
    server = Server(tmp_path, KEYED + CATCH_ALL)
    assert (server.result_of(line, WITH_KEY), server.result_of(line)) == (with_key, without_key)


@pytest.mark.parametrize("guard", ['rate = "1/h"\n', 'content.types = ["application/json"]\n'])
def test_rate_limit_and_validation_are_guards(tmp_path, guard):
    server = Server(tmp_path, guard + CATCH_ALL)
    server.result_of("POST /leads")
    assert server.result_of("POST /LEADS") in {415, 429}


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS", "PROPFIND", "POST"])
@pytest.mark.parametrize("path", ["/leads", "/LEADS/", "/leads.xml", "/x/%2e%2e/leads"])
def test_allow_from_covers_every_method_and_spelling(tmp_path, method, path):
    server = Server(tmp_path, INTERNAL + CATCH_ALL)
    assert server.result_of(f"{method} {path}", OUTSIDER) == 403
    assert server.result_of(f"{method} {path}", OUTSIDER, length=99_000) == 403
    assert server.result_of(f"{method} {path}", INSIDER) in {"proxied", "/leads"}


@pytest.mark.parametrize(("guard", "status"), [(KEYED, 400), (INTERNAL, 403)])
@pytest.mark.parametrize("others", [CATCH_ALL, proxied("/<a>/<path:rest>")])
@pytest.mark.parametrize(
    ("script", "path"),
    [
        ("/feed.php", "/feed.php/x"),
        ("/feed.php", "/feed.php/x/y"),
        ("/feed.php", "/feed.php%2Fx"),
        ("/feed.php", "/FEED.PHP./x.php/y"),
        ("/feed.php", "/feed.php" + "/x.php" * 100),
        ("/feed", "/feed.php/x"),
        ("/index.php", "/index.php/x"),
        ("/v1.py/feed.cgi", "/v1.py/feed.cgi/x.pl/y"),
        ("/admin/<script>", "/admin/users.aspx/x"),
    ],
)
def test_path_info_does_not_lead_past_a_scripts_guard(
    tmp_path, guard, status, others, script, path
):
    server = Server(tmp_path, proxied(script, guard) + others)
    assert server.result_of(f"GET {path}", OUTSIDER) == status


@pytest.mark.parametrize("guard", [KEYED, INTERNAL])
@pytest.mark.parametrize("own", ["/feed.php/public", "/feed.php/<name>", "/feed.php/<path:rest>"])
def test_route_of_its_own_opens_path_info(tmp_path, guard, own):
    guarded = proxied("/feed.php", guard) + proxied("/", guard)
    server = Server(tmp_path, guarded + proxied(own) + CATCH_ALL)
    for path in ("/feed.php/public", "/index.php/public", "/feed.phpx/public"):
        assert server.result_of(f"GET {path}", OUTSIDER) == "proxied"
    for path in ("/feed.php", "/feed.php/", "/feed.php/.", "/feed.php/x/.."):
        assert server.result_of(f"GET {path}", OUTSIDER) in {400, 401, 403}


@pytest.mark.parametrize("guard", [KEYED, INTERNAL])
def test_variable_may_be_named_like_a_script(tmp_path, guard):
    server = Server(tmp_path, proxied("/repos/<name>", guard) + proxied("/repos/<name>/issues"))
    assert server.result_of("GET /repos/discord.py/issues", OUTSIDER) == "proxied"


def test_route_of_its_own_opens_a_spelling_or_a_method(tmp_path):
    own_routes = proxied("/leads.css") + proxied("/leads/", 'methods = []\nreads = "proxy"\n')
    server = Server(tmp_path, INTERNAL + KEYED + own_routes + CATCH_ALL)
    assert server.result_of("POST /leads.css", OUTSIDER) == "proxied"
    assert server.result_of("GET /leads", OUTSIDER) == "proxied"
    assert server.result_of("POST /leads/", OUTSIDER) == 403


def test_more_specific_open_route_stays_open_under_a_guarded_one(tmp_path):
    server = Server(tmp_path, proxied("/app.js") + proxied("/<path:rest>", KEYED + INTERNAL))
    assert server.result_of("GET /app.js", OUTSIDER) == "proxied"
    assert server.result_of("POST /leads", OUTSIDER) == "/leads"
    assert server.result_of("POST /leads;jsessionid=1A.node1", OUTSIDER) == "/leads"
    # A server that keeps another parameter reads a path of the guarded route.
    assert server.result_of("POST /leads;x", INSIDER) == 401
    assert server.result_of("POST /leads;x", INSIDER, WITH_KEY) == "proxied"


@pytest.mark.parametrize("guard", [KEYED, INTERNAL])
@pytest.mark.parametrize("path", ["/users/1%2Favatar", "/users/1%2favatar/", "/users/1%3F/avatar"])
@pytest.mark.parametrize("guarded", ["/<path:rest>", "/users/<path:rest>", "/users/<id>"])
def test_encoded_separator_does_not_lead_to_an_open_route(tmp_path, guard, path, guarded):
    server = Server(tmp_path, proxied("/users/<id>/avatar") + proxied(guarded, guard))
    assert server.result_of("GET /users/1/avatar", OUTSIDER) == "proxied"
    assert server.result_of(f"GET {path}", OUTSIDER) in {400, 401, 403}


@pytest.mark.parametrize(
    ("query", "header"),
    [("?_method=DELETE", "A: b"), ("?a&%5Fmethod=delete", "A: b"), ("", "X-HTTP-Method-Override: DELETE"),
     ("", "X_Method_Override: put, delete")],
)  # fmt: skip
def test_method_override_does_not_pass_the_guard_of_that_method(tmp_path, query, header):
    server = Server(tmp_path, 'methods = ["DELETE"]\n' + KEYED + CATCH_ALL)
    assert server.result_of(f"POST /leads{query}", header) == 400
    assert server.result_of(f"POST /other{query}", header) == "proxied"
    assert server.result_of("POST /leads?_method=PATCH") == "proxied"
    assert server.result_of(f"DELETE /leads{query}", header, WITH_KEY) == "/leads"


def test_trailing_slash_does_not_lead_to_the_open_wildcard_below_a_guarded_path(tmp_path):
    server = Server(tmp_path, KEYED + proxied("/leads/<path:rest>"))
    assert server.result_of("POST /leads/") == 401
    assert server.result_of("POST /leads/7") == "proxied"


@pytest.mark.parametrize("path", ["/leads/../admin", "/leads/..;/admin", "/admin/../leads/7"])
def test_request_cannot_leave_its_route(tmp_path, path):
    """The consumer's credential must not reach a path that no route exposes."""
    server = Server(tmp_path, stored("/leads/<path:rest>"))
    assert server.result_of(f"POST {path}") in {400, 404}


@pytest.mark.parametrize("value", ["+7", "7abc", "0x7", "%EF%BC%97"])
def test_lenient_number_does_not_pass_the_guard_of_a_typed_variable(tmp_path, value):
    server = Server(tmp_path, stored("/orders/<int:id>", KEYED) + CATCH_ALL)
    assert server.result_of(f"POST /orders/{value}") in {400, 401}
    assert server.result_of("POST /orders/search") == "proxied"


def test_connection_header_cannot_remove_what_a_proxy_reported(tmp_path):
    hide = "Connection: X-Forwarded-For, X-Forwarded-Proto"
    assert Server(tmp_path, INTERNAL).result_of("POST /leads", OUTSIDER, hide) == 403

    server = Server(tmp_path, 'rate = "1/h"\n' + CATCH_ALL)
    assert server.result_of("POST /leads", OUTSIDER, "X-Forwarded-Proto: https", hide) == "/leads"
    (message,) = server.log.messages
    assert (message.client, message.scheme) == (b"203.0.113.9", b"https")
    assert (b"X-Forwarded-For", b"203.0.113.9") in message.headers
    assert server.result_of("POST /leads", OUTSIDER) == 429
    assert server.result_of("GET /page", OUTSIDER, hide) == "proxied"
    assert b"192.0.2.7" not in server.forwarded


# --- Random spellings against models of real routers ----------------------------------------------

GUARDED = {
    "/internal": INTERNAL, "/admin/<path:rest>": INTERNAL, "/leads": KEYED, "/shops/<shop>/orders": KEYED,
}  # fmt: skip
WRITES = {"POST", "PUT", "PATCH", "DELETE"}


def like_tomcat(path):
    return posixpath.normpath(re.sub("/+", "/", unquote(re.sub(";[^/]*", "", path)))).split("/")


def like_express(path):
    return [unquote(each) for each in path.partition("#")[0].lower().removesuffix("/").split("/")]


def like_rails(path):
    return like_express(re.sub(r"\.[^/.]+$", "", re.sub("/+", "/", path).rstrip("/")))


def like_iis(path):
    resolved = posixpath.normpath(re.sub(r"[/\\]+", "/", unquote(path)))
    return [each.rstrip(". ") for each in resolved.upper().lower().split("/")]


def like_a_proxy_that_decodes(path):
    return like_tomcat(unquote(path).partition("?")[0])


def guard_at(segments, method):
    match segments:
        case ["", "internal"] | ["", "admin", *_]:
            return INTERNAL
        case ["", "leads"] | ["", "shops", _, "orders"] if method.upper() in WRITES:
            return KEYED
    return None


def respell(rng, path):
    def change_letter(match):
        letter = match[0]
        return rng.choice([letter.upper(), f"%{ord(letter):02x}", f"%25{ord(letter):02x}"])

    for _ in range(rng.choice([0, 1, 1, 2, 3])):
        slash = rng.choice([each.start() for each in re.finditer("/|$", path)])
        inserted = rng.choice([
            "/", "/.", "/x/..", "/%2e", "/x/%2E%2e", ";a=b", ";jsessionid=1", ";%2Fx", ".json", ".", "%20",
            "%2Fx", "%5c", "\\", "#x", "%3Fx", "/..;", "/x",
        ])  # fmt: skip
        path = rng.choice([
            path[:slash] + inserted + path[slash:],
            path[:slash] + re.sub("[g-z]", change_letter, path[slash:], count=1),
        ])  # fmt: skip
    return path if path[0] == "/" else "/" + path


@pytest.mark.parametrize("seed", range(4))
def test_no_spelling_reaches_a_guarded_path_unchecked(tmp_path, seed):
    rng = random.Random(seed)
    others = "".join(stored(path, guard) for path, guard in GUARDED.items() if path != "/leads")
    server = Server(tmp_path, KEYED + others + stored("/open/<shop>/leads") + CATCH_ALL)
    routers = like_tomcat, like_express, like_rails, like_iis, like_a_proxy_that_decodes
    paths = ["/internal", "/admin/users", "/admin", "/leads", "/shops/b1/orders", "/open/b1/leads"]
    counts = {"guarded": 0, "admitted": 0, "selected": 0}
    for _ in range(1_200):
        method = rng.choice(["POST", "POST", "post", "PUT", "GET", "HEAD", "PROPFIND"])
        path = respell(rng, rng.choice(paths))
        has_key, is_insider = rng.random() < 0.4, rng.random() < 0.4
        headers = [INSIDER if is_insider else OUTSIDER, *[WITH_KEY] * has_key]
        headers += rng.choice(
            [[], [], ["Connection: x-forwarded-for"], ["Connection: close, Forwarded"]]
        )
        result = server.result_of(f"{method} {path}", *headers)
        guards = {guard_at(router(path), method) for router in routers} - {None}
        counts["guarded"] += bool(guards)
        if isinstance(result, int):
            continue
        counts["admitted"] += bool(guards)
        assert is_insider or INTERNAL not in guards, (method, path)
        assert (has_key and GUARDED.get(result) == KEYED) or KEYED not in guards, (method, path)
        if "<shop>" in result:
            view = MessageView.from_message(server.log.messages[-1], result)
            shop = view.select_text(MessageFieldSelector.parse("path:shop"))
            assert shop is not None, path
            assert shop == "b1" or re.search(r"/b1(?!/|;jsessionid=1/)", path), (path, shop)
            counts["selected"] += 1
    assert min(counts.values()) > 50, counts


# --- Method overrides in a body -------------------------------------------------------------------

KEYED_DELETE = 'methods = ["DELETE"]\n' + KEYED
FORM = "Content-Type: application/x-www-form-urlencoded"
MULTIPART = "Content-Type: multipart/form-data; boundary=b"
PART = "--b\r\nContent-Disposition: form-data; name={}\r\n\r\n{}\r\n"


def random_override(rng, method):
    """Return a header, and a body in which some framework finds `method`."""

    def escape(text, pattern):
        return "".join(rng.choice([each, pattern.format(ord(each))]) for each in text)

    padding, method = "x" * rng.randrange(300), rng.choice([method, method.lower()])
    name = rng.choice(["_method", ".method", "  _method", "_method[]", "[_method]"])
    field = "=".join(escape(each, "%{:02X}") for each in (name, method))
    part_name = rng.choice([f'"{name}"', "_method", "==_method", "'_method'", r'"_me\thod"'])
    key = escape("_method", r"\u{:04x}")
    return rng.choice([
        (rng.choice([FORM, FORM.upper(), "A: b"]), f"_method=post&pay_method=delete&{padding}&{field}"),
        (MULTIPART, PART.format("a", padding) + PART.format(part_name, method) + "--b--\r\n"),
        (MULTIPART, PART.format(part_name, method).removesuffix("\r\n") + "--b--\r\n"),
        (MULTIPART[:-1] + '"b c"', (PART.format(part_name, method) + "--b--").replace("--b", "--b c")),
        ("Content-Type: application/ld+json", f'{{"a": "{padding}", "{key}" : "{method}"}}'),
    ])  # fmt: skip


@pytest.mark.parametrize("wider", [CATCH_ALL, stored("/<path:rest>")], ids=["proxied", "stored"])
def test_no_body_reaches_a_guarded_method_unchecked(tmp_path, wider):
    rng, server = random.Random(0), Server(tmp_path, KEYED_DELETE + wider)
    for _ in range(300):
        method, path = rng.choice(["DELETE", "PATCH"]), rng.choice(["/leads", "/Leads.json", "/a"])
        header, text = random_override(rng, method)
        coding, body = rng.choice(
            [("identity", text.encode()), ("gzip", gzip.compress(text.encode()))]
        )
        result = server.result_of(f"POST {path}", header, f"Content-Encoding: {coding}", body=body)
        is_guarded = method == "DELETE" and path != "/a"
        assert result in ({400} if is_guarded else {"proxied", "/<path:rest>"}), (path, text)


def test_streamed_override_is_found_wherever_the_body_is_split(tmp_path):
    rng = random.Random(0)
    for method in ["DELETE", "PATCH"] * 30:
        server = Server(tmp_path, KEYED_DELETE + CATCH_ALL)
        header, text = random_override(rng, method)
        client, step = server.send(header, length=50_000_000), rng.choice([1, 7, 100])
        if server.upstream.connecting_to:
            server.proxied_request()
        for start in range(0, len(text), step):
            client.send(text[start : start + step].encode())
            server.reactor.advance(0)
        assert client.pop_written()[9:12] == (b"400" if method == "DELETE" else b""), text


@pytest.mark.parametrize(
    ("header", "body"),
    [("Content-Encoding: br", "x"), ("Content-Type: application/json; charset=utf-16", "x"),
     (MULTIPART, "--b\r\n\r\nContent-ID: _method\r\n\r\nDELETE\r\n--b--"),
     (FORM, "_method%00x=DELETE"),
     (MULTIPART + "; boundary=c", "x"), (MULTIPART, PART.format("_me\r\nthod", "DELETE")),
     (MULTIPART, PART.format("_method", "DELETE").replace("\r", "")), (FORM, "_method=" + "+" * 99)],
)  # fmt: skip
def test_unreadable_body_is_rejected_only_beside_a_guarded_method(tmp_path, header, body):
    server = Server(tmp_path, KEYED_DELETE + CATCH_ALL)
    assert server.result_of("POST /leads", header, body=body.encode()) == 400
    assert server.result_of("POST /other", header, body=body.encode()) == "proxied"


def test_override_does_not_pass_the_allow_from_of_a_wider_route(tmp_path):
    server = Server(tmp_path, 'methods = ["POST"]\n' + proxied("/<path:rest>", INTERNAL))
    assert server.result_of("POST /leads", OUTSIDER) == "/leads"
    assert server.result_of("POST /leads?_method=DELETE", OUTSIDER) == 400
    assert server.result_of("POST /leads", OUTSIDER, body=b"_method=DELETE") == 400


@pytest.mark.parametrize("coding", ["identity", "gzip"])
@pytest.mark.parametrize(
    ("bulk", "media_type", "template"),
    [
        ("true", "application/json", "[{}, %s]"),
        ("true", "application/x-ndjson", "{}\n%s\n"),
        ('"ndjson"', "text/plain", "{}\n%s\n"),
        ('"ndjson"', "application/x-www-form-urlencoded", "{}\n%s\n"),
        ('"json:/batch"', "text/plain", '{"batch": [{}, %s]}'),
    ],
)
def test_no_message_of_a_bulk_request_reaches_a_guarded_method(
    tmp_path, bulk, media_type, template, coding
):
    """Each message is delivered as JSON, whatever the type of the request."""
    server = Server(tmp_path, KEYED_DELETE + stored("/<path:rest>", f"bulk = {bulk}\n"))

    def post(path, method, *headers):
        body = (template % f'{{"_method": "{method}"}}').encode()
        body = gzip.compress(body) if coding == "gzip" else body
        headers += (f"Content-Type: {media_type}", f"Content-Encoding: {coding}")
        return server.result_of(f"POST {path}", *headers, body=body)

    assert post("/leads", "DELETE") == 400
    assert post("/leads?_method=DELETE", "PATCH") == 400
    assert post("/leads", "PATCH", "X-HTTP-Method-Override: DELETE") == 400
    assert post("/leads", "PATCH") == post("/other", "DELETE") == "/<path:rest>"
    assert [len(each) for each in server.log.groups] == [2, 2]


def listed(*prefixes):
    return f"script_names = {list(prefixes)}\n"


PUBLIC = proxied("/public/<path:rest>")
MOUNTED = PUBLIC + listed("/public", "/public/")


@pytest.mark.parametrize(
    ("line", "script_name", "expected"),
    [
        ("POST /public/leads", "/public", 400),
        ("POST /public/leads?a=/b", "/public/ ", 400),
        ("POST /public/xleads", "/public/x", 400),
        ("POST /public/%6ceads", "/public", 400),
        ("POST /public/Leads.json", "/public", 400),
        ("POST /public/leads", "public/", 400),
        ("POST /public/x/leads", "/x", 400),
        ("POST /public/leads", "/other", "proxied"),
        ("POST /public/leads", "", "proxied"),
        ("POST /public/page", "/public", "proxied"),
        ("GET /public/leads", "/public", "proxied"),
    ],
)
def test_script_name_does_not_lead_past_a_guard(tmp_path, line, script_name, expected):
    header = f"script_name: {script_name}"
    option = listed(script_name.strip()) if script_name.startswith("/") else ""
    assert Server(tmp_path, KEYED + PUBLIC + option).result_of(line, header) == expected
    assert Server(tmp_path, KEYED + PUBLIC).result_of(line, "SCRIPT_NAME: /first", header) == 400


@pytest.mark.parametrize(("guard", "status"), [(KEYED, 400), (INTERNAL, 403)])
@pytest.mark.parametrize(
    ("tables", "served"),
    [
        (PUBLIC.replace("api.test", "api.test/api/v1/"), "proxied"),
        (
            stored("/public/<path:rest>")
            + '[[consumer]]\nname = "v1"\nurl = "http://api.test/api/v1"\n',
            "/public/<path:rest>",
        ),
    ],
)
def test_script_name_is_cut_from_the_path_that_the_api_receives(
    tmp_path, guard, status, tables, served
):
    def result_of(path, prefix):
        server = Server(tmp_path, guard + tables.replace('rest>"\n', f'rest>"\n{listed(prefix)}'))
        return server.result_of(f"POST {path}", f"SCRIPT_NAME: {prefix}", OUTSIDER)

    for path in ("/public/leads", "/public/v1/leads", "/public/api/v1/leads"):
        for forged in ("/api/v1/public", "/public"):
            assert result_of(path, forged) == status
    for mount in ("/api", "/api/v1"):
        assert result_of("/public/leads", mount) == served


def test_script_name_does_not_lead_past_allow_from(tmp_path):
    server = Server(tmp_path, INTERNAL + MOUNTED)
    assert server.result_of("POST /public/leads", "SCRIPT_NAME: /public", OUTSIDER) == 403
    assert server.result_of("POST /public/leads", "SCRIPT_NAME: /public", INSIDER) == "proxied"
    assert server.result_of("GET /public/Leads", "SCRIPT_NAME: /public", OUTSIDER) == 403


def test_script_name_does_not_lead_past_the_authentication_of_a_catch_all(tmp_path):
    server = Server(tmp_path, MOUNTED + CATCH_ALL + KEYED)
    assert server.result_of("GET /public/admin", "SCRIPT_NAME: /public") == 400
    assert server.result_of("GET /public/", "SCRIPT_NAME: /public/") == 400


@pytest.mark.parametrize("guard", [KEYED, INTERNAL])
def test_script_name_and_method_override_together_do_not_lead_past_a_guard(tmp_path, guard):
    server = Server(tmp_path, proxied("/users", f'methods = ["DELETE"]\n{guard}') + MOUNTED)
    line, headers = "POST /public/users", ("SCRIPT_NAME: /public", OUTSIDER)
    assert server.result_of(line, *headers, body=b"_method=DELETE") in {400, 403}
    assert server.result_of(line + "?_method=DELETE", *headers) in {400, 403}
    assert server.result_of(line, *headers, INSIDER, body=b"a=b") == "proxied"


@pytest.mark.parametrize("guard", ["", KEYED, INTERNAL, 'cors.origins = ["https://a.example"]\n'])
def test_proxy_may_mount_the_api_with_script_name(tmp_path, guard):
    option = listed("/app")
    server = Server(tmp_path, stored("/app/orders", KEYED + option) + CATCH_ALL + guard + option)
    headers = ("SCRIPT_NAME: /app", WITH_KEY, INSIDER)
    assert server.result_of("POST /app/orders", *headers) == "/app/orders"
    assert server.result_of("POST /app/page", *headers) == "proxied"


@pytest.mark.parametrize(("guard", "status"), [(KEYED, 400), (INTERNAL, 403)])
@pytest.mark.parametrize("others", [CATCH_ALL, CATCH_ALL + proxied("/shop/<path:rest>")])
@pytest.mark.parametrize(
    ("route", "path"),
    [
        ("/shop/", "/shop/index.php"),
        ("/shop", "/shop/INDEX.php/x"),
        ("/shop/orders", "/shop/index.php/orders"),
        ("/shop/orders", "/shop/index.php/orders.json"),
        ("/shop/index.php", "/shop/"),
        ("/shop/<tool>/index.php", "/shop/import"),
        ("/index.php", "/"),
    ],
)
def test_directory_index_does_not_lead_past_a_guard(tmp_path, guard, status, others, route, path):
    server = Server(tmp_path, proxied(route, guard) + others)
    assert server.result_of(f"GET {path}", OUTSIDER) == status


@pytest.mark.parametrize("guard", [KEYED, INTERNAL])
@pytest.mark.parametrize(
    ("route", "own"),
    [
        ("/shop/", "/shop/index.php"),
        ("/shop/orders", "/shop/index.php/orders"),
        ("/shop/index.php", "/shop/"),
        ("/index.php", "/"),
    ],
)
def test_route_of_its_own_opens_a_directory_or_its_index(tmp_path, guard, route, own):
    server = Server(tmp_path, proxied(route, guard) + proxied(own) + CATCH_ALL)
    assert server.result_of(f"GET {own}", OUTSIDER) == "proxied"


def test_guarded_variable_is_not_taken_for_a_directory_index(tmp_path):
    server = Server(tmp_path, proxied("/shop/<item>", KEYED) + CATCH_ALL)
    assert server.result_of("GET /shop") == "proxied"


@pytest.mark.parametrize("guard", [KEYED, INTERNAL])
@pytest.mark.parametrize("option", ["", listed("/app/v1")])
@pytest.mark.parametrize(
    ("guarded", "other", "path", "forged"),
    [
        ("/app/admin", "/x/<path:rest>", "/x/admin", "/x"),
        ("/app/v1/<name>", "/<path:rest>", "/app/admin", "/app"),
        ("/app/admin", "/app/public/<path:rest>", "/app/public/admin", "/app/public"),
        ("/app/admin", "/app/<path:rest>", "/app/xAdmin.json", "/app/x"),
        ("/app/admin", "/app/<path:rest>", "/%61pp/x/admin", "x/"),
        ("/app/<path:rest>", "/app/public/<path:rest>", "/app/public/admin", "/app/public"),
        ("/app/admin", "/<path:rest>", "/x/admin", "/x"),
        ("/app/admin", "/<path:rest>", "//admin", "//"),
        ("/app/<shop>/admin", "/<path:rest>", "/x/acme/admin", "/x"),
        ("/api/v1/admin", "/<path:rest>", "/api/admin", "/api"),
        ("/api/v1/v1/admin", "/api/v1/<path:rest>", "/api/v1/admin", "/api"),
    ],
)
def test_script_name_does_not_replace_a_mount(
    tmp_path, guard, option, guarded, other, path, forged
):
    server = Server(tmp_path, proxied(guarded, guard) + proxied(other, option))
    assert server.result_of(f"POST {path}", f"SCRIPT_NAME: {forged}", OUTSIDER) == 400
    is_whole_api_guarded = option and guarded == "/app/<path:rest>"  # it includes the listed prefix
    expected = {400, 403} if is_whole_api_guarded else {"proxied"}
    assert server.result_of(f"POST {path}", OUTSIDER) in expected


@pytest.mark.parametrize("forged", ["", " ", "/", "/x\xa0"])
def test_script_name_that_names_no_prefix_is_removed(tmp_path, forged):
    server = Server(tmp_path, proxied("/app/admin", KEYED) + CATCH_ALL)
    assert server.result_of("POST /admin", f"SCRIPT_NAME: {forged}") == "proxied"
    assert "script_name" not in repr(server.forwarded).lower()


@pytest.mark.parametrize("guard", [KEYED, INTERNAL])
@pytest.mark.parametrize("mount", ["/app", "/app/"])
@pytest.mark.parametrize(
    ("guarded", "other"),
    [
        (proxied("/app/admin"), "/<path:rest>"),
        (proxied("/app/admin/<path:rest>"), "/<path:rest>"),
        (proxied("/app/users/<name>"), "/<path:rest>"),
        (proxied("/hooks/<name>").replace("api.test", "hooks.test"), "/<path:rest>"),
        (proxied("/hooks/<name>"), "/app/<path:rest>"),
        (proxied("/app/admin/users"), "/app/<path:rest>"),
    ],
)
def test_open_paths_of_a_mounted_api_stay_open(tmp_path, guard, mount, guarded, other):
    server = Server(tmp_path, guarded + guard + proxied(other, listed(mount)))
    for path in ("/app", "/app/", "/app/users", "/app/a/b"):
        assert server.result_of(f"POST {path}", f"SCRIPT_NAME: {mount}", OUTSIDER) == "proxied"


@pytest.mark.parametrize("route", [stored, proxied])
@pytest.mark.parametrize(
    ("guard", "option", "values", "is_served"),
    [
        (KEYED, "", ["/app"], False),
        (KEYED, listed("/app"), ["/app"], True),
        (KEYED, listed("/app"), ["/App"], False),
        (KEYED, listed("/app"), ["/app", "/app"], True),
        (KEYED, listed("/app"), ["/x", "/app"], False),
        (KEYED, listed("/app"), ["/app", "/x", ""], False),
        (KEYED, listed("/app", "/x"), ["/x", "/app"], False),
        (KEYED, 'script_names = "*"', ["/x", "/app"], True),
        (KEYED, KEYED, ["/app"], True),
        ("", "", ["/app"], True),
        ("", listed(), ["/app"], False),
    ],
)
def test_script_name_must_be_listed(tmp_path, route, guard, option, values, is_served):
    server = Server(tmp_path, guard + route("/app/page", option))
    result = server.result_of("POST /app/page", WITH_KEY, *(f"SCRIPT_NAME: {x}" for x in values))
    assert result in ({"proxied", "/app/page"} if is_served else {400})


@pytest.mark.parametrize(("guard", "status"), [(KEYED, 400), (INTERNAL, 403)])
@pytest.mark.parametrize(
    ("path", "value"),
    [("/appadmin", "/app"), ("/x/app/admin", "/app"), ("/admin", "/app"), ("/old/admin", "/old")],
)
def test_listed_prefixes_share_their_guards(tmp_path, guard, status, path, value):
    server = Server(tmp_path, proxied("/app/admin", guard) + CATCH_ALL + listed("/app", "/old"))
    assert server.result_of(f"POST {path}", f"SCRIPT_NAME: {value}", OUTSIDER) == status
    assert server.result_of(f"POST {path}", OUTSIDER) == status


@pytest.mark.parametrize(("guard", "status"), [(KEYED, 400), (INTERNAL, 403)])
@pytest.mark.parametrize("path", ["/appv1/admin/7", "/app/v1admin/7", "/App/v1%61dmin/7.json"])
def test_missing_slash_after_an_unlisted_prefix_keeps_the_guards(tmp_path, guard, status, path):
    server = Server(tmp_path, proxied("/app/v1/admin/<id>", guard) + CATCH_ALL)
    assert server.result_of(f"POST {path}", OUTSIDER) == status
    assert server.result_of("POST /app/v1administration/7", OUTSIDER) == "proxied"


@pytest.mark.parametrize("guard", [KEYED, INTERNAL])
def test_joined_segments_may_have_a_route_of_their_own(tmp_path, guard):
    server = Server(tmp_path, proxied("/web/hooks/a", guard) + proxied("/webhooks/<name>"))
    assert server.result_of("POST /webhooks/a", OUTSIDER) == "proxied"


def test_script_name_of_a_proxied_read_must_be_listed(tmp_path):
    reads = 'reads = "proxy"\nupstream = "http://api.test"\n'
    server = Server(tmp_path, stored("/x/<name>", KEYED + reads) + proxied("/admin", KEYED))
    assert server.result_of("GET /x/admin", "SCRIPT_NAME: /x") == 400


def test_unlisted_script_name_of_an_untrusted_peer_is_removed(tmp_path):
    node = Node(tmp_path, KEYED + PUBLIC)
    node.send("SCRIPT_NAME: /public", line="POST /public/leads")
    assert "script_name" not in repr(node.proxied_request()).lower()
