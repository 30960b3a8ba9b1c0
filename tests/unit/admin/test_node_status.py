"""Node status, readiness and metrics, and local validation of membership changes."""

from __future__ import annotations

import math
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from crowd.admin.node_status import NodeStatusCallbacks, NodeStatusReporter
from crowd.admin.ops.members import MemberAdmin
from crowd.config.loader import read_consumer
from crowd.ledger import Ledger
from crowd.model.command import (
    FORMAT,
    AcceptMessages,
    AddMember,
    ApplyConfig,
    BootstrapCluster,
    CreateDeadLetters,
    DeadLetterPayload,
    Index,
    Member,
    OpenProposalSession,
    PurgeDeadLetters,
    SkipMessages,
    Term,
    UpgradeLogFormat,
)
from crowd.model.definition import IdempotencyKeyLimits, RouteDefinition
from crowd.model.errors import ChangeRefusedError, UnknownMemberError
from crowd.model.histogram import LatencyHistogram
from crowd.model.idempotency import pack_idempotency_key
from crowd.model.instance_status import InstanceStatus
from crowd.model.metrics import METRICS, parse_sample_key
from crowd.model.warning import ReadinessCheck
from crowd.raft.membership import MembershipState
from crowd.replica.dependencies import DiskSpace
from crowd.replica.format_version import LogFormatNegotiator
from crowd.storage.journal.maintenance import MaintenanceCounters
from crowd.waiting.registry import ResponseWaitCounters

NOW = datetime(2026, 7, 1, tzinfo=UTC)
EXPIRY = NOW + timedelta(days=100)
ID = {name: name.encode() * 16 for name in "abcde"}


class Engine:
    """Fake engine with a real ledger and a set of connected members."""

    def __init__(self, *names, connected="abcde", address="{}:2105"):
        self.ledger = Ledger()
        self.ledger.apply_noop(Index(1), Term(0))
        if names:
            members = tuple(Member(name, address.format(name), ID[name[0]]) for name in names)
            self.apply(BootstrapCluster(cluster="leads", tag="0123abcd", members=members, format=1))
        self.connected = set(connected)
        self.calls = []
        self.formats = LogFormatNegotiator("a", self.ledger)
        for name in self.connected - {"a"}:
            self.formats.record_peer_format(name, FORMAT)
        self.member = SimpleNamespace(node="a", cluster="leads", peers=dict.fromkeys(names, ""))
        self.membership = SimpleNamespace(
            is_voter=self.connected.__contains__,
            state=MembershipState.VOTER,
            description="voter",
            member_names=names,
            is_connected=self.connected.__contains__,
        )
        self.housekeeper = SimpleNamespace(
            relocator=SimpleNamespace(obstacle=None),
            missing_hash=SimpleNamespace(is_missing=False),
            split_refusal=None,
        )
        self.reconfiguration = SimpleNamespace(
            add_member=lambda *change: self.calls.append(("enroll", *change)),
            remove_member=lambda *change: self.calls.append(("expel", *change)),
        )
        self.raft = SimpleNamespace(
            leader=None, term=3, is_leader=False, commit_index=9, applied_index=8
        )
        self.seconds_without_leader = math.inf
        self.proposer = SimpleNamespace(
            has_open_session=True,
            refusal=None,
            refusals={},
            waiting_producer_count=2,
            refused=6,
            retry_after_s=0,
            acknowledged=LatencyHistogram(),
        )
        self.applier = SimpleNamespace(commit_latency=LatencyHistogram())
        self.duplicates = SimpleNamespace(different={"/leads": 1}, uncompared={})
        self.backpressure = SimpleNamespace(
            is_disk_full=False,
            disk_space=DiskSpace(500, 1000),
            reserved_disk_bytes=lambda space: space.total_bytes // 4,
        )
        self.current_log_timestamp_us = lambda: self.ledger.log_time_us
        self.journal = SimpleNamespace(
            full=False, disk=SimpleNamespace(is_stalled=False, stall_description=""), first_index=4, last_index=10, durable_index=9, stored_bytes=4096,
            counters=SimpleNamespace(batches=1, written_bytes=2, write_s=0.5, writes=LatencyHistogram()),
            maintenance_counters=MaintenanceCounters(scrubbed_bytes=70, passes=2, corruptions=3, repairs=1),
        )  # fmt: skip
        self.store = SimpleNamespace(
            checkpoints=(1, 2),
            corruption_reports=(),
            newest=SimpleNamespace(index=7, size_bytes=900),
        )
        self.repairs = SimpleNamespace(corrupt_entry_count=0, repaired_entries=5)
        self.snapshots = SimpleNamespace(sent_bytes=600)
        self.letters = SimpleNamespace(
            has_all_payloads=True,
            not_stored_locally_count=0,
            is_log_apply_blocked_by_disk=False,
            fetched_from_peers_count=3,
            unwritten_bytes=50,
            disk_full_or_stall_reason="no space",
        )

    def apply(self, command, log_time_us=0):
        self.ledger.apply(Index(self.ledger.applied_index + 1), Term(1), log_time_us, command)

    def enroll(self, name, address):
        after = self.ledger.last_membership_change_index
        self.apply(AddMember(name=name, address=address, after=after))


class Ingress:
    """Fake ingress that is accepting requests."""

    draining = False
    connection_count = 1
    failing_issuers = 0

    def metric_samples(self):
        own = (
            m for m in METRICS
            if m.name.startswith(("crowd_http_", "crowd_worker", "crowd_read", "crowd_door_", "crowd_pass_", "crowd_proxy_",
                                  "crowd_idempotency_missing_", "crowd_jwks_"))
            and not m.name.endswith("_end_seconds")
        )  # fmt: skip
        samples = {m.name + "".join(f'{{{label}="1"}}' for label in m.labels): 1 for m in own}
        return samples | {"crowd_jwks_failing": self.failing_issuers}

    def readiness_checks(self):
        return [ReadinessCheck("workers", True, "2 of 2")]

    def upstream_addresses(self):
        return (
            InstanceStatus("api:80", "down", outage_of="http://api", outage_s=5.0),
            InstanceStatus("[::1]:80", "unused"),
        )

    def worker_statuses(self):
        return []


IDLE = SimpleNamespace(progress_of_consumers=list, pipelines=list)
WAITS = SimpleNamespace(in_flight=3, counters=ResponseWaitCounters(delivered=5))


def view(engine, expires=EXPIRY, **sources):
    sources |= {
        "http_certificate_expiry": lambda: expires,
        "client_ca_expiry": lambda: expires,
        "peer_certificate_expiry": lambda: EXPIRY,
    }
    return NodeStatusReporter(
        engine, IDLE, Ingress(), 5.0, WAITS, NodeStatusCallbacks(**sources), lambda: NOW
    )


def lines(engine):
    return {each.name: (each.is_ok, each.text) for each in view(engine).readiness_checks()}


# --- Log format -----------------------------------------------------------------------------------


def test_format_is_raised_only_while_all_members_support_it():
    engine = Engine("a", "b", connected="ab")
    engine.housekeeper.propose_until = lambda name, done, make: engine.calls.append((done, make()))
    assert MemberAdmin(engine).upgrade_log_format() == FORMAT
    ((is_over, command),) = engine.calls
    assert command == UpgradeLogFormat(FORMAT)
    assert not is_over(engine.ledger)
    engine.formats.record_peer_format("b", 1)
    assert is_over(engine.ledger), (
        "an older node rejoined, so the upgrade must not happen unexpectedly later"
    )
    with pytest.raises(ChangeRefusedError, match="b runs an older version of crowd"):
        MemberAdmin(engine).upgrade_log_format()
    assert lines(engine)["format"] == (True, f"1 of {FORMAT}")
    engine.apply(command)
    assert is_over(engine.ledger)
    assert lines(engine)["format"] == (True, f"{FORMAT} of {FORMAT}")
    with pytest.raises(ChangeRefusedError, match="not been bootstrapped"):
        MemberAdmin(Engine()).upgrade_log_format()


# --- Membership changes ---------------------------------------------------------------------------


def test_valid_membership_changes_are_requested():
    engine = Engine("a", "b", "c")
    changes = MemberAdmin(engine)
    changes.add_member("d", "d:2105")
    changes.add_member("a", "10.0.0.1:2105")
    changes.add_member("a", "a:2105")
    changes.remove_member("c")
    assert engine.calls == [
        ("enroll", "d", "d:2105"),
        ("enroll", "a", "10.0.0.1:2105"),
        ("enroll", "a", "a:2105"),
        ("expel", "c"),
    ]


def test_there_are_at_most_32_members():
    engine = Engine("a")
    for number in range(31):
        engine.enroll(f"m{number}", f"m{number}:2105")
    with pytest.raises(ChangeRefusedError, match="already has 32 members"):
        MemberAdmin(engine).add_member("d", "d:2105")
    MemberAdmin(engine).add_member("m7", "d:2105")
    assert engine.calls == [("enroll", "m7", "d:2105")]


def test_membership_too_large_for_the_metadata_record_is_rejected():
    """Each node stores the members in a fixed-size record, which the log must not outgrow."""
    engine = Engine("a")
    for number in range(18):
        engine.enroll(f"{number}" * 30, f"{number}" + "h" * 240 + ":2105")
    with pytest.raises(ChangeRefusedError, match="use shorter ones"):
        MemberAdmin(engine).add_member("d" * 63, "h" * 249 + ":2105")
    assert engine.calls == []


def test_duplicate_member_address_is_rejected():
    engine = Engine("a", "b")
    with pytest.raises(ChangeRefusedError, match="b:2105 is already used by member b"):
        MemberAdmin(engine).add_member("d", "b:2105")


def test_last_voter_cannot_be_removed():
    engine = Engine("a")
    engine.enroll("d", "d:2105")
    with pytest.raises(ChangeRefusedError, match="cannot remove a: it is the last voting member"):
        MemberAdmin(engine).remove_member("a")
    MemberAdmin(engine).remove_member("d")
    assert engine.calls == [("expel", "d")]


def test_a_change_that_would_lose_the_quorum_is_rejected():
    """With c down, removing b would leave a and c without a quorum. Removing c is allowed."""
    engine = Engine("a", "b", "c", connected="ab")
    with pytest.raises(ChangeRefusedError, match="only 1 of the 2 remaining voters"):
        MemberAdmin(engine).remove_member("b")
    MemberAdmin(engine).remove_member("c")
    assert engine.calls == [("expel", "c")]


def test_removing_an_unknown_member_is_rejected():
    with pytest.raises(UnknownMemberError, match="member d does not exist; current members: a, b"):
        MemberAdmin(Engine("a", "b")).remove_member("d")


def test_membership_is_fixed_on_a_single_node_and_before_bootstrap():
    alone = Engine("a")
    alone.member.peers = {}
    with pytest.raises(ChangeRefusedError, match=r"requires a \[cluster\]"):
        MemberAdmin(alone).add_member("d", "d:2105")
    new_node = Engine()
    new_node.member.peers = {"a": ""}
    with pytest.raises(ChangeRefusedError, match="not been bootstrapped"):
        MemberAdmin(new_node).remove_member("a")


# --- Readiness and metrics ------------------------------------------------------------------------


def test_learner_is_unready_and_corruption_does_not_affect_readiness():
    engine = Engine("a", "b")
    engine.enroll("d", "d:2105")
    engine.membership.state = MembershipState.LEARNER
    engine.membership.description = (
        "learner: it becomes a voter once it has caught up with the leader"
    )
    engine.repairs.corrupt_entry_count = 3
    engine.store.corruption_reports = ("a bad header at /d/9.floor, offset 0",)
    checks = lines(engine)
    assert checks["member"][0] is False
    assert checks["member"][1].startswith("learner")
    assert checks["members"] == (True, "2 voters (a, b), 1 learner (d)")
    assert checks["damage"] == (
        True, "corrupt log entries: 3, being repaired from peers; a bad header at /d/9.floor, offset 0",
    )  # fmt: skip
    assert checks["journal"] == (True, "entries 4 to 10, durable to 9")
    assert checks["quorum"] == (False, "no leader since startup")


def test_healthy_member_passes_all_readiness_checks():
    engine = Engine("a", "b")
    engine.raft.leader, engine.seconds_without_leader = "b", 0.0
    checks = lines(engine)
    assert all(is_ok for is_ok, _ in checks.values())
    assert checks["damage"] == (True, "none detected")
    engine.journal.full = engine.backpressure.is_disk_full = True
    assert lines(engine)["journal"] == (
        False, "entries 4 to 10, durable to 9; the disk is full: writes are stalled",
    )  # fmt: skip


def test_a_node_is_ready_once_the_log_has_its_routes():
    """Until then it would return 503. One missing route does not block the other routes."""
    engine = Engine("a")
    paths = ["/leads", "/new"]
    status = view(engine, own_routes=lambda: paths)

    def part():
        return next(part for part in status.readiness_checks() if part[0] == "routes")

    assert part() == ReadinessCheck("routes", False, "2 of 2 not committed yet")
    leads = RouteDefinition("/leads", ("POST",), "refuse", None)
    engine.apply(ApplyConfig("a", bytes(32), (leads,), ()))
    assert part() == ReadinessCheck("routes", True, "1 of 2 not committed yet")
    paths.remove("/new")
    assert part() == ReadinessCheck("routes", True, "all committed")


def test_every_metric_of_a_node_has_a_value():
    engine = Engine("a", "b")
    engine.enroll("d", "d:2105")
    traffic = {
        "crowd_access_log_dropped_total": 2,
        "crowd_node_log_dropped_total": 0,
        'crowd_route_rejecting{route="/",problem="unchecked",kind="new"}': 1,
    }
    values = view(engine, traffic_metrics=lambda: traffic).collect_metrics()
    assert values['crowd_members{role="voter"}'] == 2
    assert values['crowd_members{role="learner"}'] == 1
    assert values["crowd_scrub_read_bytes_total"] == 70
    assert values["crowd_checkpoint_index"] == 7
    assert values["crowd_disk_free_bytes"] == 500
    assert values["crowd_disk_floor_bytes"] == 250
    assert values["crowd_node_ready"] == 0
    assert values['crowd_upstream_address_up{address="api:80"}'] == 0
    assert not any("::1" in key for key in values)
    named = {parse_sample_key(key)[0].name for key in values}
    assert named == {metric.name for metric in METRICS if "consumer" not in metric.labels}
    engine.store.newest = None
    assert "crowd_checkpoint_index" not in view(engine).collect_metrics()


@pytest.mark.parametrize(
    ("state", "is_ok", "detail"),
    [
        ({}, True, "all dead letters are stored"),
        ({"has_all_payloads": False}, True, "verifying the store"),
        (
            {"has_all_payloads": False, "not_stored_locally_count": 3},
            True,
            "fetching 3 missing payloads from peers",
        ),
        (
            {"is_log_apply_blocked_by_disk": True},
            False,
            "no space: cannot apply further log entries",
        ),
    ],
)
def test_missing_letters_are_reported_and_full_disk_makes_node_unready(state, is_ok, detail):
    engine = Engine("a", "b")
    vars(engine.letters).update(state)
    assert lines(engine)["letters"] == (is_ok, detail)


@pytest.mark.parametrize(
    ("full", "hangs", "is_ok", "detail"),
    [
        (False, "", True, "entries 4 to 10, durable to 9"),
        (True, "", False, "entries 4 to 10, durable to 9; the disk is full: writes are stalled"),
        (
            False, "the disk has not answered for 7 s", False,
            "entries 4 to 10, durable to 9; the disk has not answered for 7 s: writes are stalled",
        ),
    ],
)  # fmt: skip
def test_a_disk_that_is_full_or_hangs_makes_a_node_unready(full, hangs, is_ok, detail):
    engine = Engine("a", "b")
    engine.journal.full = engine.backpressure.is_disk_full = full
    engine.journal.disk = SimpleNamespace(is_stalled=bool(hangs), stall_description=hangs)
    assert lines(engine)["journal"] == (is_ok, detail)


def test_a_disk_with_too_little_free_space_makes_a_node_unready():
    """The load balancer should send producers to the nodes that still accept messages."""
    engine = Engine("a", "b")
    engine.backpressure.is_disk_full = True
    is_ok, detail = lines(engine)["journal"]
    assert not is_ok
    assert detail.endswith("free disk space is below the reserve, so new messages are rejected")


def test_consumers_letters_are_counted_by_state():
    engine = Engine("a")
    definition = read_consumer({"name": "audit", "url": "http://h"}, "t", None)
    engine.apply(OpenProposalSession("a", b"n" * 16))
    session = engine.ledger.applied_index
    route = RouteDefinition("/x", ("POST",), "refuse", None)
    engine.apply(ApplyConfig("a", b"h" * 32, (route,), (definition,)))
    engine.apply(AcceptMessages(session, 1, 1, (1,) * 15, (b"abc",) * 15))
    states = ["parked", *["dead"] * 9]
    letter_payloads = tuple(
        DeadLetterPayload(number, state, "answer", 422, "no", 1, 1, 2, b"abc")
        for number, state in enumerate(states, 1)
    )
    engine.apply(CreateDeadLetters(1, letter_payloads))
    engine.apply(PurgeDeadLetters("operator", (2, 3, 4)))
    engine.apply(PurgeDeadLetters("age", (5, 6, 7, 8)), log_time_us=10**15)
    engine.apply(SkipMessages(1, 15))
    values = view(engine).collect_metrics()
    assert values['crowd_consumer_paused{consumer="audit"}'] == 0
    assert values['crowd_consumer_letters{consumer="audit",state="dead"}'] == 2
    assert values['crowd_consumer_letters{consumer="audit",state="parked"}'] == 1
    assert values['crowd_consumer_letters_bytes{consumer="audit"}'] == 9
    assert values['crowd_consumer_letters_purged_total{consumer="audit"}'] == 3
    assert values['crowd_consumer_letters_expired_total{consumer="audit"}'] == 4
    assert values['crowd_consumer_skipped_total{consumer="audit"}'] == 5
    for key in values:
        parse_sample_key(key)


# --- Idempotency keys -----------------------------------------------------------------------------


def test_early_key_eviction_is_reported_for_one_window_and_node_is_ready():
    engine = Engine("a")
    assert lines(engine)["idempotency"] == (True, "0 of 500,000 keys stored")
    engine.apply(OpenProposalSession("a", b"n" * 16))
    session = engine.ledger.applied_index
    route = RouteDefinition("/x", ("POST",), "refuse", None)
    engine.apply(ApplyConfig("a", b"h" * 32, (route,), (), IdempotencyKeyLimits(3_600_000_000, 32)))
    keys = b"".join(pack_idempotency_key(n, b"%02d" % n * 16) for n in range(40))
    engine.apply(AcceptMessages(session, 1, 1, (1,) * 40, (b"m",) * 40, keys))
    detail = "30 of 32 keys stored; keys were evicted early within the last 1 h (10 in total)"
    assert lines(engine)["idempotency"] == (True, detail)
    counters = view(engine).collect_metrics()
    assert counters["crowd_idempotency_keys"] == 30
    assert counters["crowd_idempotency_keys_max"] == 32
    assert counters["crowd_idempotency_evicted_total"] == 10
    late = AcceptMessages(session, 2, 2, (1,), (b"m",), pack_idempotency_key(0, b"39" * 16))
    engine.apply(late, log_time_us=3_600_000_000)
    assert view(engine).collect_metrics()["crowd_idempotency_replays_total"] == 0
    assert lines(engine)["idempotency"] == (True, "1 of 32 keys stored")


def test_key_limit_of_zero_is_reported_as_disabled():
    engine = Engine("a")
    engine.apply(ApplyConfig("a", b"h" * 32, (), (), IdempotencyKeyLimits(3_600_000_000, 0)))
    assert "Idempotency-Key is ignored" in lines(engine)["idempotency"][1]


@pytest.mark.parametrize(
    ("left", "detail"),
    [
        (timedelta(days=100), "expires in 100 days, on 2026-10-09"),
        (timedelta(days=13, hours=1), "WARNING: expires in 13 days, on 2026-07-14"),
        (timedelta(0), "EXPIRED on 2026-07-01: clients will reject it"),
    ],
)
def test_readiness_reports_certificate_expiry(left, detail):
    status = view(Engine("a"), NOW + left)
    (check,) = [each for each in status.readiness_checks() if each.name == "certificate"]
    assert (check.is_ok, check.text) == (True, detail)


def test_failing_issuer_warns_but_leaves_the_node_ready():
    reporter = view(Engine())
    healthy = reporter.readiness_checks()
    reporter.ingress.failing_issuers = 1
    (check,) = (each for each in reporter.readiness_checks() if each not in healthy)
    assert (check.name, check.is_ok, check.text[:8]) == ("jwt", True, "WARNING:")


def test_expired_client_ca_and_failing_notifications_warn():
    reporter = view(Engine(), NOW, is_notifier_failing=lambda: True)
    warned = {each.name for each in reporter.readiness_checks() if each.is_ok and each.warning}
    assert {"client CA", "notify"} <= warned
