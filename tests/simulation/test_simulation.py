"""A short simulation run, tests of the simulator itself, and a few mutations.

See docs/internals/simulation.md for long runs and the full mutation table.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys

import msgspec
import pytest

from crowd.model.command import (
    FORMAT,
    AcceptBulkRequest,
    decode_logged_command,
    split_timestamp_and_command,
)
from crowd.raft.interfaces import REGULAR
from tests.simulation import sizes, versions
from tests.simulation.cluster import Cluster
from tests.simulation.filter_checks import FiltersAreExact, WorkLimitKeepsMessages
from tests.simulation.keyed_requests import ATTEMPT_HEADER, RequestGenerator
from tests.simulation.mutate import ROOT, is_tested, main, try_one
from tests.simulation.mutations import MUTATIONS
from tests.simulation.plans import ADDED, COMBINED, FAMILIES, KINDS, PROFILES, make_plan
from tests.simulation.rejection_checks import RejectionsAreFinal, UnrepeatableSentOnce
from tests.simulation.run import run_plan, run_seeds, summary
from tests.simulation.wait_checks import WaitsAreTrue
from tests.simulation.world import START_S, World

KEY_COUNTERS = ("replayed", "reused", "evicted", "expired")
PARKS_INTO_A_FULL_QUEUE = range(830_529, 830_530)
REPLAYS_LETTERS_OF_ONE_KEY = range(1_216_291, 1_216_292)
ERASES_ON_A_FULL_DISK = range(1_742_047, 1_742_048)
SEEDS = (
    range(2),
    PARKS_INTO_A_FULL_QUEUE,
    REPLAYS_LETTERS_OF_ONE_KEY,
    ERASES_ON_A_FULL_DISK,
    pytest.param(range(2, 16), marks=pytest.mark.long),
    pytest.param(range(16, 40), marks=[pytest.mark.long, pytest.mark.extended]),
)


@pytest.fixture(autouse=True, scope="module")
def own_sizes():
    """Restore crowd's constants and options for other tests."""
    yield
    sizes.restore_defaults()
    versions.restore_defaults()


def trace_of(seed, hash_seed):
    """Run a seed in a new process and return its trace."""
    command = [sys.executable, "-m", "tests.simulation.run", "--seed", str(seed), "--trace"]
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    ended = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, check=False, timeout=60
    )
    assert ended.returncode == 0, ended.stderr.decode()
    return ended.stdout.partition(b"\n{\n")[0]


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
def test_first_seeds_violate_no_invariant(seeds):
    """I1 to I5, I7 and I8 hold, and the cluster recovers, in the first seeds."""
    runs = list(run_seeds(seeds))
    found = summary(runs, 0.0)
    assert [(run.seed, run.violation) for run in runs if run.violation] == []
    assert found["acknowledged"] + found["reused"] == found["posted"] > 0


@pytest.mark.long
def test_trace_is_identical_across_processes_and_hash_seeds():
    """Two processes with different hash seeds write identical traces."""
    run, other = trace_of(3, "0"), trace_of(3, "4711")
    assert run == other
    assert run.count(b"\n") > 20


@pytest.mark.long
def test_trace_is_unaffected_by_earlier_runs():
    """A run leaves no state behind in its process."""
    first = run_plan(make_plan(5))[0].trace_sha256
    run_plan(make_plan(6))
    assert run_plan(make_plan(5))[0].trace_sha256 == first


@pytest.mark.long
def test_confirmation_reopens_routes_that_every_member_has_closed():
    """One member misses a revocation, and the others return from images that precede it."""
    plan = make_plan(910_752, profile="files")
    common = msgspec.structs.replace(plan.faults[0], for_s=0.1, power=False, draw=0.1)
    steps = (2, "file-revocation", "c"), (4, "file-old-image", "a"), (8, "file-old-image", "b")
    faults = (msgspec.structs.replace(common, at_s=s, kind=kind, node=x) for s, kind, x in steps)
    cluster = Cluster(msgspec.structs.replace(plan, faults=tuple(faults)))
    assert cluster.run().violation is None
    assert any(cluster.files.editions[-2] in each.editions for each in cluster.processes())


@pytest.mark.long
@pytest.mark.parametrize(
    "seed",
    [970_534, 970_548, 983_968, 1_090_271],
    ids=[
        "keys on other routes",
        "in flight as a route is taken",
        "outdated member renames a producer",
        "route is taken twice",
    ],
)
def test_rare_orders_of_edits_violate_no_invariant(seed):
    assert run_plan(make_plan(seed, profile="files"))[0].violation is None


@pytest.mark.long
def test_replay_waits_for_a_dead_letter_that_its_consumer_has_not_polled():
    assert run_plan(make_plan(1_300_394, profile="replay-gaps"))[0].violation is None


@pytest.mark.long
def test_exclusion_is_kept_if_a_member_without_the_key_is_the_first_to_lift_it():
    assert run_plan(make_plan(1_111_082, profile="file-tenants"))[0].violation is None


@pytest.mark.long
def test_backlog_on_a_route_with_two_former_filters_is_delivered():
    assert run_plan(make_plan(1_213_109, profile="file-discards"))[0].violation is None


@pytest.mark.long
def test_cluster_continues_once_its_volumes_return():
    found = summary(list(run_seeds(range(4), profile="volumes")), 0.0)
    assert found["violations"] == 0
    assert found["faults_by_kind"]["missing-volumes"] > 0


@pytest.mark.long
def test_log_time_does_not_lag_if_a_voter_fails_before_the_first_entry():
    assert run_plan(make_plan(167, profile="file-discards"))[0].violation is None


@pytest.mark.long
def test_outdated_table_is_found_although_the_record_lost_the_logged_file():
    assert run_plan(make_plan(1_160_988, profile="files"))[0].violation is None


@pytest.mark.long
def test_consumers_are_renamed_in_outdated_files():
    cluster = Cluster(make_plan(4, profile="file-renames"))
    assert cluster.run().violation is None
    assert cluster.files.outdated_renames


def test_plan_is_serializable_and_runs_without_its_faults():
    """A plan survives JSON, and without its faults it runs the same load."""
    plan = make_plan(8, profile="storm", size=3)
    assert msgspec.json.decode(msgspec.json.encode(plan), type=type(plan)) == plan
    quiet = msgspec.structs.replace(plan, faults=())
    runs, _ = run_plan(quiet)
    assert runs.violation is None
    assert runs.faults == {}
    assert runs.acknowledged + runs.reused == runs.posted == plan.messages


def test_generator_draws_every_fault_kind_and_profile():
    drawn = {fault.kind for seed in range(300) for fault in make_plan(seed).faults}
    assert drawn == {*KINDS, *ADDED, *FAMILIES[COMBINED]}
    assert {make_plan(seed).profile for seed in range(300)} == {*PROFILES, COMBINED}


@pytest.mark.long
def test_keys_profile_covers_dedup_reuse_eviction_and_expiry():
    """The ``keys`` profile reaches deduplication, key reuse, eviction and expiry."""
    plans = [make_plan(seed, profile="keys") for seed in range(8)]
    runs = [run_plan(plan)[0] for plan in plans]
    assert [run.violation for run in runs] == [None] * len(plans)
    assert min(sum(getattr(run, name) for run in runs) for name in KEY_COUNTERS) > 0
    assert any(plan.has_clock_skew for plan in plans)


def test_bulk_profile_stores_large_requests_atomically_across_failovers():
    cluster = Cluster(make_plan(0, profile="bulk", size=3))
    assert cluster.run().violation is None
    terms = {
        term
        for term, entry in cluster.checks.truth.entries.values()
        if entry[:1] == REGULAR
        and type(decode_logged_command(split_timestamp_and_command(entry, 1)[1])) is AcceptBulkRequest
    }  # fmt: skip
    assert len(terms) > 2


@pytest.mark.long
def test_ids_profile_deduplicates_by_provider_id():
    runs = [run_plan(make_plan(seed, profile="ids"))[0] for seed in range(2)]
    assert [run.violation for run in runs] == [None, None]
    assert sum(run.replayed for run in runs) > 0


@pytest.mark.long
def test_resends_profile_stores_abandoned_events_again():
    run = run_plan(make_plan(3, profile="resends"))[0]
    assert run.violation is None
    assert run.resends > 0


@pytest.mark.long
def test_waiting_profile_covers_delivered_dead_and_settled_results():
    counts = {}
    for seed in range(8):
        cluster = Cluster(make_plan(seed, profile="waiting"))
        assert cluster.run().violation is None
        for state, count in cluster.checks.find(WaitsAreTrue).counts.items():
            counts[state] = counts.get(state, 0) + count
    assert counts.keys() == {"delivered", "dead", "settled"}


@pytest.mark.long
def test_front_profile_covers_rejections_and_non_idempotent_requests():
    rejected = unrepeated = 0
    for seed in range(6):
        cluster = Cluster(make_plan(seed, profile="responses"))
        assert cluster.run().violation is None
        rejected += cluster.checks.find(RejectionsAreFinal).counts["rejected"]
        unrepeated += cluster.checks.find(UnrepeatableSentOnce).count
    assert rejected
    assert unrepeated


@pytest.mark.long
def test_filters_profile_covers_changes_of_a_filter_during_failovers():
    filtered = changes = beyond_limit = 0
    for seed in range(3):
        cluster = Cluster(make_plan(seed, profile="filters", size=3))
        assert cluster.run().violation is None
        filtered += cluster.checks.find(FiltersAreExact).count
        beyond_limit += cluster.checks.find(WorkLimitKeepsMessages).dead_letter_count
        changes += cluster.injector.occurred.get("consumer-filter", 0)
    assert filtered
    assert beyond_limit
    assert changes


@pytest.mark.long
def test_mixed_version_cluster_works_and_upgrades():
    """Both versions lead. A new option is refused until all nodes are upgraded."""
    leaders, refusals = set(), 0
    for seed in range(6):
        cluster = Cluster(make_plan(seed, profile="versions"))
        assert cluster.run().violation is None
        leaders |= cluster.versions.leaders
        refusals += cluster.versions.refusals
        assert cluster.leader.engine.ledger.format == FORMAT
    assert leaders == {True, False}
    assert refusals


def test_generated_requests_omit_attempt_token_and_reuse_keys():
    """The attempt token is not part of a generated request, and keys and texts repeat."""
    generator = RequestGenerator(random.Random(1), 0.5)
    drawn = [generator.draw(number, (b"Host", b"h"), 60) for number in range(200)]
    assert all(spec.target and ATTEMPT_HEADER not in dict(spec.headers) for spec in drawn)
    keys = [key_span for spec in drawn for key_span in spec.keys if key_span.request]
    names = {key_span.name for key_span in keys}
    assert len(keys) > len(names), "some keys are reused with a different request"
    assert len({text for _, _, text in names}) < len(names), (
        "some key texts are used in several scopes"
    )


def test_events_of_paused_process_are_deferred_in_order():
    """A paused process's events run in order as soon as it resumes."""

    class Process:
        alive = True
        stopped_until_s = START_S + 5

        def turn(self, call, args):
            call(*args)

    world, seen = World(1), []
    process = Process()
    for at_s in (2, 1, 3):
        world.at(START_S + at_s, seen.append, at_s, owner=process)
    world.at(START_S + 4, seen.append, "the world's")
    world.run(START_S + 10)
    assert seen == ["the world's", 1, 2, 3]
    assert world.now == START_S + 10


def test_a_violation_ends_the_run_and_is_in_the_trace():
    cluster = Cluster(make_plan(1, profile="quiet"), keep_trace=True)
    cluster.world.after(2.0, cluster.world.fail, "Planted", "for this test")
    runs = cluster.run()
    assert runs.violation == "Planted: for this test"
    assert "VIOLATION Planted" in cluster.world.trace_text
    assert runs.simulated_s == pytest.approx(2.0)


def test_every_mutation_matches_source_exactly_once():
    """A mutation whose source text has changed must be updated, or it tests nothing."""
    assert main(["--list"]) == 0
    assert len({mutation.name for mutation in MUTATIONS}) == len(MUTATIONS)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "check"),
    [
        ("no fsync of a batch", "FailedSyncIsFatal"),
        ("I1 leader ignores its own disk", "DurableThenAcknowledged"),
    ],
)
def test_simulation_detects_mutation(name, check):
    """The first few seeds detect these two mutations; `mutate` tries all of them."""
    (mutation,) = (mutation for mutation in MUTATIONS if mutation.name == name)
    seeds, detail, _ = try_one(mutation, 1, frozenset())
    assert seeds is not None
    assert detail.startswith(check)


@pytest.mark.long
def test_unit_test_detects_its_mutation():
    """No profile reaches this situation often enough."""
    (mutation,) = (
        mutation for mutation in MUTATIONS if mutation.name == "settle a delivery after a skip"
    )
    assert is_tested(mutation)
