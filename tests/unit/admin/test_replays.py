"""`/api/replays`: message selection, validation and warnings, in memory with a real log."""

from __future__ import annotations

import dataclasses
import json
import random

import msgspec
import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.admin.api.replays import ReplayApi
from crowd.admin.ops.proposals import OperatorCommandProposer
from crowd.admin.ops.replays import SCANNED_PER_S, ReplayAdmin, ReplayRequest
from crowd.admin.ops.search_records import FoundMessage, SearchProgress
from crowd.cli.commands.replay import format_args_to_continue_replay, format_replay_preview
from crowd.model.command import (
    FORMAT,
    NO_FILE_HASH,
    REVISIONS_SINCE,
    AllowCompaction,
    ApplyConfig,
    CreateDeadLetters,
    MarkMessagesDelivered,
    ReplayDeadLetters,
    UpgradeLogFormat,
)
from crowd.model.definition import DeadLetterRetention
from crowd.model.errors import BacklogNotEmptyError, ChangeRefusedError, UnknownConsumerError
from crowd.model.units import format_utc_time
from tests.unit.admin.port import AUTH, BEARER, JSON, admin_site, http_client, no_refresh, problem
from tests.unit.ledger.history import dead_letter_payload
from tests.unit.replica.cluster import LEADS, REST_API, Cluster

NAME = REST_API.name
OTHER = msgspec.structs.replace(LEADS, path="/other")


@pytest.fixture
def cluster():
    """Return a single-node cluster with 12 settled messages, four per second, and one pending."""
    cluster = Cluster(1, first_format=1).start()
    cluster.run_until(lambda: cluster.leader and cluster.engines["a"].ledger.consumers)
    for _ in range(3):
        for _ in range(4):
            cluster.post("a")
            cluster.run(0.1)
        cluster.run(0.6)
    cluster.settle()
    cluster.post("a")
    cluster.run(0.5)
    assert cluster.engines["a"].ledger.last_position == 13
    return cluster


def raise_format(cluster, log_format=FORMAT):
    cluster.engines["a"].try_propose(UpgradeLogFormat(log_format))
    cluster.run(0.1)


@pytest.fixture
def replays(cluster):
    engine = cluster.engines["a"]
    commands = OperatorCommandProposer(engine, cluster.clock.seconds, random.Random(1))
    return ReplayAdmin(engine, commands, lambda: (), random.Random(1))


def preview(replays, request):
    previews = []
    replays.dry_run(request).addCallback(previews.append)
    return previews[0]


def accepted_us(replays, position):
    return replays._read_accepted_time_us(position)


def test_period_selects_the_messages_accepted_in_it(replays):
    """`since` is inclusive and `until` exclusive. The pending message is left to live delivery."""
    fifth, ninth = (format_utc_time(accepted_us(replays, position)) for position in (5, 9))
    ids = replays.engine.ledger.ids.id_for_position
    for since, until, messages in (
        (None, None, 12), (fifth, None, 8), (None, ninth, 8), (fifth, ninth, 4), (ninth, fifth, 0),
        ("1970-01-01T00:00:00Z", "2999-01-01T00:00:00Z", 12), (ids(3), ids(5), 2), (ids(13), None, 0),
        (None, ids(1), 0), (ids(12), ids(99), 1),
    ):  # fmt: skip
        found = preview(replays, ReplayRequest(NAME, since, until))
        assert found["messages"] == messages, (since, until)
    found = preview(replays, ReplayRequest(NAME, fifth))
    assert found["first"] == ids(5)
    assert found["first_us"] == accepted_us(replays, 5)
    assert found["log_from_us"] == accepted_us(replays, 1)
    assert (found["rate"], found["takes_s"]) == ("100/s", 0.08)


def test_replay_can_be_started_paused_cancelled_and_restarted(replays, cluster):
    begun = replays.start(ReplayRequest(NAME, rate="30 per min"))
    name = begun["name"]
    assert name.startswith(f"{NAME}.replay-")
    ledger = replays.engine.ledger
    cluster.run_until(lambda: ledger.consumer_id(name))
    replays.pause_or_resume(name, "pause")
    cluster.run_until(lambda: replays.describe_replays()["replays"][0]["state"] == "paused")
    (described,) = replays.describe_replays()["replays"]
    assert (described["consumer"], described["messages"], described["left"]) == (NAME, 12, 12)
    assert described["rate"] == "30/min"
    again = replays.cancel(name)["again"]
    cluster.run_until(lambda: not replays.describe_replays()["replays"])
    (ended,) = replays.describe_replays()["ended"]
    assert (ended["name"], ended["left"]) == (name, 12)
    assert preview(replays, ReplayRequest(**json.loads(json.dumps(again))))["messages"] == 12
    with pytest.raises(UnknownConsumerError):
        replays.cancel(name)


@pytest.mark.parametrize("hours", [23, 25])
def test_cancellation_neither_hides_nor_deletes_a_pending_redelivery(replays, cluster, hours):
    engine, name = replays.engine, replays.start(ReplayRequest(NAME))["name"]
    cluster.run_until(lambda: engine.ledger.consumer_id(name))
    table = msgspec.structs.replace(
        REST_API, dead=DeadLetterRetention(for_us=hours * 3_600_000_000)
    )
    letters = dead_letter_payload(1), dead_letter_payload(2, "parked")
    engine.try_propose(ApplyConfig("a", NO_FILE_HASH, (), (table,)))
    engine.try_propose(CreateDeadLetters(engine.ledger.consumer_id(name), letters))
    cluster.run(1)
    assert replays.describe_replays()["replays"][0]["redelivering"] == 1
    if hours < 24:
        with pytest.raises(BacklogNotEmptyError, match=r"number 2 .* raise that option"):
            replays.cancel(name)
    else:
        assert replays.cancel(name)["dead"] == 2


def test_text_filter_is_kept_in_the_replay_and_its_restart_request(replays, cluster):
    begun = replays.start(ReplayRequest(NAME, text='Ana\'s "lead"'))
    assert (begun["messages"], begun["text"]) == (12, 'Ana\'s "lead"')
    ledger, name = replays.engine.ledger, begun["name"]
    cluster.run_until(lambda: ledger.consumer_id(name))
    (described,) = replays.describe_replays()["replays"]
    assert described["text"] == 'Ana\'s "lead"'
    assert replays.cancel(name)["again"]["text"] == 'Ana\'s "lead"'
    for wrong in ("", "two\nlines", "x" * 4096, "\udcff"):
        with pytest.raises(ValueError, match="expected one line"):
            preview(replays, ReplayRequest(NAME, text=wrong))


class Searches:
    """Fake search that returns the given positions regardless of route and time filters."""

    def __init__(self, *positions, end="all"):
        found = [FoundMessage("", at, 0, "/leads", None, []) for at in positions]
        self.records = [SearchProgress(), *found, SearchProgress(end=end)]
        self.wanted = None

    def try_start_search(self, selection, limit, within_s, emit):
        self.wanted = selection
        for record in self.records:
            emit(record)
        return True


@pytest.mark.parametrize(
    ("searches", "routes", "meant"),
    [
        (Searches(5, 7, 8, 9), (), 3), (Searches(5, 7), ("/leads",), 2), (Searches(), (), 0),
        (Searches(5, end="time"), (), None), (None, (), None),
    ],
)  # fmt: skip
def test_filter_match_count_is_reported_if_the_search_ends_in_time(
    replays, searches, routes, meant
):
    replays = dataclasses.replace(replays, searches=searches)
    ids = replays.engine.ledger.ids.id_for_position
    selection = ReplayRequest(NAME, ids(5), ids(9), routes, "2/s", "anna")
    found = preview(replays, selection)
    assert (found["messages"], found["meant"]) == (4, meant)
    assert found["takes_s"] == (2 if meant is None else meant / 2 or 4 / SCANNED_PER_S)
    if searches:
        criteria = searches.wanted
        assert (criteria.text, criteria.after) == ("anna", 4)
        assert accepted_us(replays, 8) < criteria.until_us < accepted_us(replays, 9)


def define(cluster, *definitions, routes=()):
    cluster.engines["a"].try_propose(ApplyConfig("a", NO_FILE_HASH, routes, definitions))
    cluster.run(0.5)


def risks(replays, *arguments, **selection):
    found = preview(replays, ReplayRequest(*arguments, **selection))
    return (found["messages"], found["new"], found["maybe_new"], found["later"]), found["warnings"]


def test_messages_on_a_former_route_are_not_omitted_silently(replays, cluster):
    old = replays.engine.ledger.routes["/leads"].definition
    renamed = msgspec.structs.replace(old, path="/contacts")
    define(cluster, msgspec.structs.replace(REST_API, routes=("/contacts",)), routes=(renamed,))
    lines = format_replay_preview(preview(replays, ReplayRequest(NAME)))
    assert "leaves out the messages on /leads" in lines[-1]
    assert "messages on /leads" not in str(risks(replays, NAME, routes=("/leads",)))
    assert risks(replays, NAME, since="2100-01-01T00:00:00Z")[1] == []


def test_messages_from_before_the_consumer_existed_are_counted_as_new(replays, cluster):
    raise_format(cluster)
    define(
        cluster, msgspec.structs.replace(REST_API, name="late", from_="position:9", order="path")
    )
    ledger = replays.engine.ledger
    replays.engine.try_propose(MarkMessagesDelivered(ledger.consumer_id("late"), ((9, 13),)))
    cluster.run(0.5)
    figures, (warning,) = risks(replays, "late")
    assert figures == (13, 8, 0, 0)
    assert "late will receive 8 messages for the first time" in warning
    assert risks(replays, "late", since=ledger.ids.id_for_position(9)) == ((5, 0, 0, 0), [])
    assert "up to 8 messages for the first time" in risks(replays, "late", text="anna")[1][0]
    replays = dataclasses.replace(replays, searches=Searches(2, 7, 12, 13))
    assert risks(replays, "late", text="anna")[0] == (13, 2, 0, 3)


def test_messages_of_unsubscribed_or_later_added_routes_count_as_new(replays, cluster):
    other = msgspec.structs.replace(REST_API, name="other", routes=("/other",), from_="beginning")
    define(cluster, other, routes=(OTHER,))
    assert risks(replays, "other", routes=("/leads",))[0] == (13, 13, 0, 0)
    define(cluster, msgspec.structs.replace(other, routes=("/leads", "/other")))
    figures, warnings = risks(replays, "other")
    assert figures == (13, 0, 13, 0)
    assert "may receive up to 13 messages for the first time" in warnings[0]


@pytest.mark.parametrize("order", ["none", "all"])
def test_pending_message_hides_no_later_one_of_an_added_route(replays, cluster, order):
    own = msgspec.structs.replace(REST_API, name="other", routes=("/other",), order=order)
    define(cluster, own, routes=(OTHER,))
    for route in (2, 1, 1):
        cluster.post("a", route=route)
        cluster.run(0.1)
    define(cluster, msgspec.structs.replace(own, routes=("/leads", "/other")))
    for routes, count in (("/leads",), 15), ((), 3):
        (messages, _, _, later), _ = risks(replays, "other", routes=routes)
        assert (messages >= count, later) == (True, 0)


@pytest.mark.parametrize("log_format", [REVISIONS_SINCE, FORMAT])
def test_complete_ordered_replay_reaches_the_present_or_warns(replays, cluster, log_format):
    ledger = replays.engine.ledger
    define(cluster, msgspec.structs.replace(REST_API, order="path"))
    raise_format(cluster, log_format)
    begun = replays.start(ReplayRequest(NAME))
    assert any("just as it starts" in x for x in begun["warnings"]) == (log_format < FORMAT)
    cluster.run_until(lambda: ledger.consumer_id(begun["name"]))
    end = ledger.consumers[ledger.consumer_id(begun["name"])].replay_end
    assert (begun["messages"], end) == (12, ledger.last_position if log_format == FORMAT else 12)
    assert any(begun["name"] in x for x in risks(replays, NAME)[1])
    again = replays.cancel(begun["name"])["again"]
    assert ("--until" in format_args_to_continue_replay(again)) == (log_format < FORMAT)


def test_later_messages_are_counted_on_a_route_that_a_members_file_keeps(replays, cluster):
    define(cluster, msgspec.structs.replace(REST_API, routes=("/other",)), routes=(OTHER,))
    ledger = replays.engine.ledger
    consumer = ledger.consumers[ledger.consumer_id(NAME)]
    consumer.subscribe(ledger.route_bitmask_for_paths(("/leads", "/other")), ledger.last_position)
    ids = ledger.ids.id_for_position
    assert risks(replays, NAME, routes=("/leads",), since=ids(5), until=ids(9))[0][3] == 4


def test_replay_that_can_overwrite_newer_state_gets_a_warning(replays, cluster):
    raise_format(cluster)
    ids = replays.engine.ledger.ids.id_for_position
    assert "has no `order`" in risks(replays, NAME)[1][0]
    define(cluster, msgspec.structs.replace(REST_API, order="path"))
    assert risks(replays, NAME, since=ids(5)) == ((8, 0, 0, 0), [])
    figures, (warning,) = risks(replays, NAME, since=ids(5), until=ids(9))
    assert figures == (4, 0, 0, 4)
    assert "can overwrite newer state" in warning
    assert "leaves out 4 later messages" in warning
    assert "can overwrite newer state" in risks(replays, NAME, text="anna")[1][0]


@pytest.mark.parametrize(("on_dead", "is_warned"), [(REST_API.on_dead, True), ("hold", False)])
def test_queued_dead_letter_that_can_overwrite_the_replay_gets_a_warning(
    replays, cluster, on_dead, is_warned
):
    raise_format(cluster)
    define(cluster, msgspec.structs.replace(REST_API, order="path", on_dead=on_dead))
    replays.engine.try_propose(CreateDeadLetters(1, (dead_letter_payload(13),)))
    cluster.run(0.5)
    assert risks(replays, NAME)[1] == []
    replays.engine.try_propose(ReplayDeadLetters(1, (1,)))
    cluster.run(0.5)
    assert ["are queued" in each for each in risks(replays, NAME)[1]] == [True] * is_warned


def test_replay_to_a_rate_limited_consumer_names_both_rates(replays, cluster):
    raise_format(cluster)
    define(cluster, msgspec.structs.replace(REST_API, order="path", rate="5/s"))
    (warning,) = risks(replays, NAME, rate="2/s")[1]
    assert ("2/s" in warning, "5/s" in warning) == (True, True)


def test_a_period_that_starts_before_the_log_is_reported_as_truncated(replays, cluster):
    engine = replays.engine
    ids, long_ago = engine.ledger.ids.id_for_position, "2000-01-01T00:00:00Z"
    assert not preview(replays, ReplayRequest(NAME, "1970-01-01T00:00:00Z"))["truncated"]
    fifth = format_utc_time(accepted_us(replays, 5))
    engine.try_propose(AllowCompaction(engine.ledger.locate_message(4).index))
    cluster.run_until(lambda: engine.ledger.compactable_position == 4)
    for since, is_truncated in (
        (None, False),
        (ids(5), False),
        (fifth, False),
        (ids(4), True),
        (long_ago, True),
    ):
        found = preview(replays, ReplayRequest(NAME, since))
        assert (found["messages"], found["truncated"]) == (8, is_truncated), since


def test_the_search_text_is_shown_only_with_the_token_and_never_logged(replays, cluster):
    send = http_client(admin_site(ReplayApi(replays, AUTH, no_refresh)))

    def post(path, **body):
        return send(path, "POST", headers=(BEARER, JSON), body=json.dumps(body).encode())[2]

    with capturedLogs() as events:
        post("/api/replays/count", consumer=NAME, text="anna\n")
        name = json.loads(post("/api/replays", consumer=NAME, text="anna"))["name"]
        cluster.run_until(lambda: replays.describe_replays()["replays"])
        assert b"anna" not in send("/api/replays")[2]
        assert b"anna" in send("/api/replays", headers=(BEARER,))[2]
        assert b"anna" in post(f"/api/replays/{name}/cancel")
    assert any(name in formatEvent(event) for event in events)
    assert "anna" not in repr(events)


def test_invalid_replay_requests_are_rejected(replays, cluster):
    name = replays.start(ReplayRequest(NAME))["name"]
    engine = replays.engine
    engine.try_propose(ApplyConfig("a", NO_FILE_HASH, (OTHER,), (msgspec.structs.replace(REST_API, routes=("/leads",)),)))  # fmt: skip
    cluster.run_until(lambda: engine.ledger.consumer_id(name) and engine.ledger.route_id("/other"))
    for selection, text in (
        (ReplayRequest("nobody"), "consumer 'nobody' does not exist"),
        (ReplayRequest(name), f"specify the consumer {NAME}"),
        (
            ReplayRequest(NAME, routes=("/leads", "/other")),
            "replay subscribed and other routes separately",
        ),
        (ReplayRequest(NAME, routes=("/nowhere",)), "route '/nowhere' does not exist"),
        (ReplayRequest(NAME, since="ffffffff-0000000000000001"), "belongs to another cluster"),
        (ReplayRequest(NAME, until="1970-01-02T00:00:00Z"), "no messages from that period"),
    ):
        with pytest.raises(ChangeRefusedError, match=text):
            replays.start(selection)
    for wrong in ({"since": "yesterday"}, {"rate": "fast"}):
        with pytest.raises(ValueError, match=r"invalid (time|rate)"):
            replays.start(ReplayRequest(NAME, **wrong))
    assert preview(replays, ReplayRequest(NAME, routes=("/leads",)))["messages"] == 12


def test_replay_api_requires_the_token_and_reports_errors(replays):
    send = http_client(admin_site(ReplayApi(replays, AUTH, no_refresh)))
    body = json.dumps({"consumer": NAME}).encode()

    def post(path, body, headers=(BEARER, JSON)):
        return send(f"/api/replays{path}", "POST", headers=headers, body=body)

    assert problem(post("", body, (JSON,)))[:2] == (401, "no-token")
    assert problem(post("/count", body, (JSON,)))[:2] == (401, "no-token")
    assert problem(post("", b'{"consumer": "x"}'))[0] == 404
    assert problem(post("", b'{"who": "x"}'))[0] == 400
    assert problem(post("/x/cancel", b""))[0] == 404
    assert problem(post("/x/stop", b""))[0] == 404
    status, _, counted = post("/count", body)
    assert (status, json.loads(counted)["messages"]) == (200, 12)
    status, _, begun = post("", body)
    assert (status, json.loads(begun)["asked"]) == (202, "replay")
    assert json.loads(send("/api/replays")[2]) == {"replays": [], "ended": []}


def test_replay_is_rejected_when_the_disk_is_nearly_full(replays, cluster):
    cluster.space = cluster.space._replace(free_bytes=1 << 30)
    with pytest.raises(ChangeRefusedError, match="nearly full"):
        replays.start(ReplayRequest(NAME))


def test_replay_can_select_only_filtered_messages_and_reports_forgotten_ones(replays, cluster):
    engine = replays.engine
    consumer = engine.ledger.consumers[engine.ledger.consumer_id(NAME)]
    request = ReplayRequest(NAME, filtered=True)
    with pytest.raises(ChangeRefusedError, match="has filtered out"):
        replays.start(request)
    consumer.filtered.add_range(5, 7)
    found = preview(replays, request)
    assert (found["messages"], found["forgotten"], found["later"]) == (3, 0, 5)
    consumer.filtered.horizon = 2
    started = replays.start(request)
    assert "leaves out 2 older messages" in started["warnings"][0]
    cluster.run(2)
    (replay,) = replays.describe_replays()["replays"]
    assert (replay["messages"], replay["filtered"], engine.ledger.format) == (3, True, 4)
    assert replays.cancel(replay["name"])["again"]["filtered"]


def test_preview_counts_the_filtered_messages_that_a_replay_may_send(replays):
    ledger, request = replays.engine.ledger, ReplayRequest(NAME)
    assert "filtered out" not in "".join(preview(replays, request)["warnings"])
    filtered = ledger.consumers[ledger.consumer_id(NAME)].filtered
    filtered.add_range(5, 7)
    filtered.count, filtered.horizon = 4, 2
    warnings = "".join(preview(replays, request)["warnings"])
    assert "filtered out up to 5 messages" in warnings
    assert "no longer excludes. Stored messages keep" in warnings


def test_preview_warns_of_a_taken_route(replays):
    ledger, request = replays.engine.ledger, ReplayRequest(NAME)
    assert "took a selected route" not in "".join(preview(replays, request)["warnings"])
    ledger.consumers[ledger.consumer_id(NAME)].taken_routes = 1 << ledger.route_id("/leads")
    assert "took a selected route" in "".join(preview(replays, request)["warnings"])


def test_preview_warns_of_bodies_that_cannot_be_searched(replays):
    searches = Searches(5)
    searches.records[-1] = SearchProgress(end="all", unread=2, undecodable=2)
    replays = dataclasses.replace(replays, searches=searches)
    found = preview(replays, ReplayRequest(NAME, text="anna"))
    assert (found["meant"], found["undecodable"]) == (None, 2)
    assert "up to 2 messages that may contain the text" in found["warnings"][-1]


def test_filtered_replay_warns_if_it_cannot_check_for_resends(replays, cluster):
    ledger = replays.engine.ledger
    ledger.consumers[ledger.consumer_id(NAME)].filtered.add_range(5, 7)
    request = ReplayRequest(NAME, filtered=True)
    assert "resends" not in "".join(preview(replays, request)["warnings"])
    cluster.engines["a"].try_propose(UpgradeLogFormat(4))
    cluster.run(2)
    ids = (("idempotency", '["json:/id"]'),)
    define(
        cluster, routes=(msgspec.structs.replace(ledger.routes["/leads"].definition, options=ids),)
    )
    cluster.run(2)
    assert "cannot check 3 messages for resends" in "".join(preview(replays, request)["warnings"])
