"""Run plans: the parameters and fault schedule that a seed generates before the run.

Plans are plain values, so a failing run can be shrunk by removing faults. The generator cannot know
the cluster's state, so a fault whose precondition fails is skipped at run time. Faults are
implemented in `tests.simulation.faults` and `tests.simulation.operators`, and consumer settings in
`tests.simulation.consumer_settings`.
"""

from __future__ import annotations

import random

import msgspec

from crowd.ledger.position_chunk import CHUNK_ROWS
from tests.simulation.consumer_settings import CUSTOMIZED_SHARE

FAULTS_S = 11.0
"""Length of the fault phase; enough for many elections of about a second each."""
BEGIN_S = 0.3


class Fault(msgspec.Struct, frozen=True):
    """One scheduled fault.

    `node` is a name, or ``leader`` for the leader at that time. `other` is a second node or a
    consumer. `count` selects the n-th step for crash points. `power` adds a power cut.
    """

    at_s: float
    kind: str
    node: str = ""
    other: str = ""
    for_s: float = 0.0
    count: int = 0
    power: bool = False
    draw: float = 0.0


class KeyPlan(msgspec.Struct, frozen=True):
    """Idempotency key usage and limits for a run.

    `share` is the fraction of requests that are keyed or bulk, and `bulk_share` the bulk fraction of
    those. `limits` is (window in microseconds, count limit). A restarted node switches to `later`,
    if set. With `provider_ids`, most keys are selected from the message.
    """

    share: float
    bulk_share: float
    limits: tuple[int, int]
    later: tuple[int, int] | None
    provider_ids: bool = False


class Plan(msgspec.Struct, frozen=True):
    """The parameters and faults of one run."""

    seed: int
    profile: str
    size: int
    faults: tuple[Fault, ...]
    latency_s: float = 0.001
    disk_s: tuple[float, float] = (0.0005, 0.003)
    segment_bytes: int = 8192
    cache_bytes: int = 4096
    consumers: int = 2
    messages: int = 200
    body_bytes: int = 200
    within_s: float = 2.0
    timeout_s: float = 2.5
    retention_us: int = 0
    checkpoint_entries: int = 60
    window: int = 100_000
    customized_share: float = CUSTOMIZED_SHARE
    """Fraction of consumers with randomized delivery settings (`tests.simulation.consumer_settings`)."""
    settings_profile: str = ""
    keys: KeyPlan | None = None
    """None disables idempotency keys."""
    waits: bool = False
    """Whether producers wait for consumers."""
    bytes_per_s: int = 0
    """Bandwidth of each direction between two nodes; 0 means unlimited."""
    has_clock_skew: bool = False
    """Whether the nodes' wall clocks are up to a year off."""
    mixed: bool = False
    """Whether old and new versions are mixed (`tests.simulation.versions`)."""
    relays: bool = False
    """Whether clients get the API's responses, and consumers may be non-idempotent
    (`tests.simulation.waiting_clients`).
    """
    has_files: bool = False
    """Whether nodes read their routes and consumers from files (`tests.simulation.files`)."""
    chunk_rows: int = CHUNK_ROWS
    """Rows per chunk of the position index. Compaction forgets only complete chunks."""


NETWORK = (
    "partition", "one-way", "bridge", "cut-off", "slow-link", "half-open", "reset", "slow-network",
)  # fmt: skip
DISK = (
    "slow-disk", "failed-sync", "failed-write", "full-disk", "bit-rot", "memory-rot", "tail-rot",
    "letters-rot", "slow-letters",
)  # fmt: skip
MEMBERS = ("add-member", "remove-member", "replace-member", "replace-disk")
NODES = (
    "kill", "power", "kill-all", "power-all", "trap-step", "trap-sync", "trap-write", "trap-send",
    "trap-commit", "restart", "restart-all", "pause", "pause-in-turn", "pause-cut-off",
    "clock-jump",
)  # fmt: skip
CONSUMERS = (
    "consumer-slow", "consumer-failing", "consumer-mute", "consumer-gone", "consumer-refusing",
    "consumer-barring", "consumer-alike", "consumer-halved", "consumer-far", "consumer-poison",
)  # fmt: skip
OPERATORS = (
    "consumer-pause", "consumer-resume", "consumer-skip", "consumer-remove", "consumer-add",
    "consumer-order", "consumer-pace", "consumer-target", "letter-replay", "letters-replay",
    "letters-elsewhere", "letters-purge",
)  # fmt: skip
KINDS = (*NETWORK, *DISK, *NODES, *MEMBERS, *CONSUMERS, *OPERATORS)
ADDED = (
    "hanging-disk", "garbled-report", "no-space", "bad-sector", "messages-erase", "consumer-stretches",
)  # fmt: skip
"""Extra faults for a quarter of the `ADDED_TO` seeds, drawn separately so that a seed's other
faults stay the same.
"""
ADDED_TO = frozenset(("single", "few", "mixed", "disk", "storm"))
FILES = (
    "file-edit", "file-rollback", "file-missed", "file-truncated", "file-variable", "file-old-image",
    "file-new-image", "file-outdated-edit", "file-outdated-move", "file-outdated-rollback",
    "file-command", "file-command-route", "file-conflict", "file-command-filter", "file-new-terms",
    "file-kept-route", "file-renamed-route", "file-destination", "file-replay", "file-old-letters",
    "file-producer", "file-restriction", "file-forced-url", "file-revocation",
)  # fmt: skip
TARGETED_KINDS = (
    "split-change",
    "old-copy",
    "missing-volumes",
    "consumer-block",
    "truncated-log",
    "zeroed-log",
    "consumer-replay",
    "consumer-retry",
    "consumer-filter",
    "consumer-degraded",
    "consumer-rename",
    "file-consumer-rename",
    "file-tenant",
    "file-deleted-table",
    "file-last-consumer",
    "file-new-variable",
    "file-shorter-terms",
    "file-lost-terms",
    "file-lost-filter",
    "file-later-filter",
    "file-two-filters",
    *FILES,
)
"""Drawn only by the targeted profiles in `TARGETED_PROFILES`, since their preconditions are rare."""
FAMILIES = {
    "network": NETWORK,
    "disk": DISK,
    "nodes": NODES,
    "members": (*MEMBERS, "kill", "power", "power-all", "cut-off", "partition", "slow-disk"),
    "torn": ("trap-step", "trap-sync", "trap-write", "power", "power-all", "cut-off", "slow-disk"),
    "corruption": ("bad-sector", "bit-rot", "memory-rot", "tail-rot", "restart", "kill", "cut-off"),
    "deposed": ("cut-off", "one-way", "partition", "slow-disk", "pause", "slow-link", "kill"),
    "sync-failures": ("garbled-report", "failed-sync", "failed-sync", "failed-write", "kill", "power", "cut-off"),
    "backlog": ("consumer-gone", "consumer-failing", "kill", "cut-off", "power", "replace-disk"),
    "bootstrap": ("kill", "power", "partition", "one-way", "slow-network", "slow-disk", "trap-step"),
    "hung-disk": ("hanging-disk",),
    "low-bandwidth": ("clock-jump", "consumer-slow"),
    "no-space": ("no-space", "no-space", "no-space", "full-disk", "power"),
    "low-disk": ("full-disk", "full-disk", "full-disk", "restart", "slow-link"),
    "paused": ("pause-cut-off", "pause-cut-off", "pause-in-turn", "consumer-slow"),
    "reconfiguration": ("split-change", "split-change", "add-member", "replace-disk", "slow-disk"),
    "snapshots": ("replace-disk", "add-member", "trap-step", "trap-sync", "power", "slow-disk"),
    "operators": (
        *OPERATORS, "consumer-poison", "consumer-refusing", "consumer-failing", "kill", "cut-off",
        "restart", "slow-disk", "slow-disk",
    ),
    "erased": (
        *("messages-erase",) * 6, "consumer-poison", "consumer-failing", "consumer-add", "letters-replay", "kill",
        "power", "cut-off", "restart", "slow-disk", "replace-disk", "add-member", "bit-rot",
    ),
    "combined": (
        "messages-erase", "messages-erase", "consumer-poison", "consumer-refusing", "consumer-gone",
        "consumer-pause", "consumer-add", "letters-replay", "replace-disk", "add-member", "kill",
        "restart", "cut-off", "bit-rot", "consumer-filter", "consumer-order", "consumer-target",
    ),
    "replays": (
        "consumer-poison", "consumer-failing", "consumer-gone", "consumer-pause",
        "consumer-target", "consumer-pace", "consumer-remove", "messages-erase", "letters-replay", "kill", "power",
        "cut-off", "restart", "restart-all", "slow-disk", "replace-disk", "add-member",
    ),
    "filters": (
        "consumer-filter", "consumer-filter", "consumer-poison", "consumer-failing", "consumer-gone",
        "consumer-pause", "consumer-skip", "consumer-add", "consumer-replay", "messages-erase",
        "letters-replay", "letters-elsewhere", "cut-off", "restart", "slow-disk", "replace-disk",
    ),
    "letters": (
        "consumer-refusing", "consumer-refusing", "consumer-poison", "consumer-gone",
        "consumer-remove", "letters-replay", "letters-elsewhere", "letters-elsewhere",
        "letters-purge", "letters-rot", "letters-rot", "letters-rot", "replace-disk", "add-member",
        "cut-off", "kill", "power", "slow-network", "slow-disk", "slow-letters",
    ),
    "redirects": (
        "consumer-refusing", "consumer-poison", "consumer-gone", "consumer-remove", "consumer-order",
        "consumer-skip", "letters-replay", "letters-elsewhere", "letters-purge", "messages-erase",
        "replace-disk", "cut-off", "kill", "restart", "power",
    ),
    "ordering": (
        "consumer-failing", "consumer-poison", "consumer-mute", "consumer-far", "consumer-far",
        "consumer-refusing", "consumer-order", "consumer-skip", "letters-replay", "letters-purge",
        "kill", "cut-off", "restart",
    ),
    "blocked": (
        "consumer-poison", "consumer-refusing", "consumer-block", "consumer-order", "letters-replay",
        "letter-replay", "kill", "restart",
    ),
    "replay-gaps": (
        "consumer-poison", "consumer-failing", "consumer-pause", "consumer-filter", "letters-replay",
        "messages-erase", "kill", "restart",
    ),
    "replay-poison": ("consumer-pause", "letters-replay", "kill", "restart"),
    "retries": (
        "consumer-failing", "consumer-gone", "consumer-barring", "consumer-poison", "consumer-alike",
        "consumer-halved", "consumer-slow", "consumer-degraded", "kill", "cut-off", "restart",
    ),
    "retry-now": (
        "consumer-failing", "consumer-gone", "consumer-poison", "consumer-alike", "consumer-pause",
        "consumer-skip", "letters-replay", "kill", "cut-off",
    ),
    "destinations": (
        "consumer-alike", "consumer-alike", "consumer-barring", "consumer-poison", "consumer-refusing",
        "consumer-stretches", "consumer-failing", "consumer-gone", "letters-replay", "kill", "cut-off",
    ),
    "bugs": (
        "consumer-failing", "consumer-gone", "consumer-refusing", "consumer-far", "consumer-order",
        "consumer-pause", "consumer-remove", "letters-replay", "kill", "cut-off", "restart",
    ),
    "stretches": (
        "consumer-stretches", "consumer-stretches", "consumer-stretches", "consumer-alike", "consumer-failing",
        "consumer-poison", "kill", "cut-off", "restart",
    ),
    "poison": (
        "consumer-poison", "consumer-poison", "consumer-failing", "consumer-slow",
        "consumer-gone", "letters-replay", "kill", "cut-off", "power",
    ),
    "waiting": (
        "consumer-refusing", "consumer-refusing", "consumer-poison", "consumer-failing",
        "consumer-skip", "letters-replay", "letters-elsewhere", "letters-purge", "cut-off",
        "kill", "half-open", "slow-network", "slow-disk", "slow-disk",
    ),
    "responses": (
        "consumer-refusing", "consumer-refusing", "consumer-barring", "consumer-poison",
        "consumer-failing", "consumer-gone", "consumer-gone", "consumer-mute", "consumer-alike",
        "consumer-replay", "consumer-add", "letters-replay", "cut-off", "kill", "restart", "slow-disk",
        "consumer-degraded",
    ),
    "rejections": (
        "consumer-halved", "consumer-refusing", "slow-link", "slow-disk", "pause", "cut-off", "kill",
    ),
    "versions": (
        "restart", "restart", "restart-all", "kill", "power", "kill-all", "cut-off", "partition",
        "half-open", "replace-disk", "add-member", "slow-disk",
    ),
    "copies": ("old-copy", "old-copy", "old-copy", "slow-link", "slow-disk", "cut-off", "one-way"),
    "volumes": ("missing-volumes", "missing-volumes", "restart", "slow-link", "cut-off"),
    "truncated": ("truncated-log", "zeroed-log", "no-space", "slow-link"),
    "clocks": (
        "clock-jump", "clock-jump", "kill-all", "power-all", "restart-all", "kill", "restart", "cut-off",
    ),
    "keys": (
        "cut-off", "cut-off", "partition", "one-way", "half-open", "slow-network", "kill", "power",
        "restart", "pause-cut-off", "slow-disk", "slow-disk", "clock-jump", "replace-disk",
        "add-member",
    ),
}  # fmt: skip
FAMILIES["files"] = (
    *FILES, "kill", "power", "restart", "cut-off", "partition", "slow-link", "slow-disk", "pause",
    "consumer-gone", "consumer-pause", "add-member", "remove-member",
)  # fmt: skip
FAMILIES["bulk"] = (
    "trap-sync", "trap-write", "trap-send", "trap-commit", "power", "replace-disk", "slow-link",
    "messages-erase", "messages-erase", "consumer-poison", "consumer-pause", "consumer-add",
)  # fmt: skip
FAMILIES["renames"] = (
    "consumer-rename", "consumer-failing", "consumer-gone", "consumer-poison", "consumer-pause",
    "consumer-remove", "consumer-replay", "letters-replay", "kill", "cut-off", "restart",
)  # fmt: skip
FAMILIES["file-tenants"] = ("file-tenant", "file-tenant", "kill", "restart", "cut-off", "slow-link")
FAMILIES["file-deletions"] = (
    "file-deleted-table",
    "file-deleted-table",
    "restart",
    "cut-off",
    "slow-link",
)
FAMILIES["file-variables"] = ("file-new-variable", "file-new-variable", "cut-off", "slow-link")
FAMILIES["file-discards"] = (
    "file-shorter-terms", "file-shorter-terms", "file-two-filters", "file-two-filters", "restart",
    "cut-off", "slow-link",
)  # fmt: skip
FAMILIES["file-commands"] = (
    "file-last-consumer",
    "file-command",
    "kill",
    "restart",
    "cut-off",
    "slow-link",
)
FAMILIES["file-canaries"] = (
    "file-lost-terms",
    "file-lost-filter",
    "restart",
    "cut-off",
    "slow-link",
)
FAMILIES["file-kept-routes"] = (
    "file-later-filter", "file-later-filter", "file-kept-route", "restart", "cut-off", "slow-link",
)  # fmt: skip
FAMILIES["file-renames"] = (
    "file-consumer-rename", "file-consumer-rename", "file-consumer-rename", "kill", "restart", "cut-off",
    "slow-link", "consumer-gone", "consumer-pause",
)  # fmt: skip
FAMILIES["ids"] = FAMILIES["keys"]
FAMILIES["resends"] = (
    "consumer-filter", "consumer-filter", "consumer-poison", "consumer-pause", "consumer-skip",
    "consumer-add", "consumer-remove", "consumer-replay", "messages-erase", "letters-replay",
    "letters-purge", "letters-purge", "kill", "restart", "cut-off", "slow-link", "replace-disk",
)  # fmt: skip
ALONE = frozenset((*DISK, *NODES, *CONSUMERS, *OPERATORS)) - {
    "bit-rot", "tail-rot", "letters-rot", "pause-cut-off",
}  # fmt: skip
"""The faults that apply to a single-node cluster."""

PROFILES = (
    "quiet", "single", "few", "mixed", "network", "disk", "nodes", "members", "storm", "operators",
)  # fmt: skip
WEIGHTS = (1, 4, 5, 8, 4, 5, 6, 4, 4, 5)
COMBINED = "combined"
"""The profile in which erasure, relocation, snapshots, replaced disks and changed consumers interact."""
COMBINED_SHARE = 0.15
"""Share of the ordinary seeds that run `COMBINED` instead of the profile that they drew."""
BIASED_PROFILES = ("letters", "ordering", "retries", "retry-now", "poison", "renames")
"""Targeted profiles that also bias the consumers' settings."""
TARGETED_PROFILES = (
    "blocked",
    "replay-gaps",
    "replay-poison",
    "bugs",
    "bulk",
    "copies",
    "truncated",
    "volumes",
    "clocks",
    "destinations",
    "files",
    "file-canaries",
    "file-commands",
    "file-deletions",
    "file-discards",
    "file-kept-routes",
    "file-renames",
    "file-tenants",
    "file-variables",
    "filters",
    "redirects",
    "responses",
    "rejections",
    "torn", "corruption", "deposed", "sync-failures", "backlog", "bootstrap", "low-disk", "paused", "snapshots",
    "reconfiguration", "stretches", "keys", "ids", "resends", "erased", "replays", "waiting", "versions", "hung-disk", "low-bandwidth", "no-space", *BIASED_PROFILES,
)  # fmt: skip
"""Targeted profiles, run only on request. Each exercises particular safeguards."""
THIN = {
    "bytes_per_s": 40_000, "body_bytes": 60_000, "messages": 8, "within_s": 10.0,
    "timeout_s": 12.0, "latency_s": 0.005,
}  # fmt: skip
"""Low bandwidth: a message takes up to 1.5 s per hop, longer than an election."""
IMPATIENT = {
    "timeout_s": 0.7,
    "messages": 300,
    "body_bytes": 40,
    "consumers": 3,
    "customized_share": 0.0,
}
"""Many producers that soon retry on another node, and several consumers without restrictions."""
GAPS = {"consumers": 1, "customized_share": 0.0, "retention_us": 20_000_000}
"""One consumer without restrictions, whose messages can all be replayed."""
BOOTSTRAP_S = 1.5
DAY_US = 86_400 * 10**6


def make_plan(seed, *, profile=None, size=None):
    """Return the plan for a seed."""
    rng = random.Random(f"{seed} plan")
    drawn = rng.choices(PROFILES, WEIGHTS)[0]
    if random.Random(f"{seed} combined").random() < COMBINED_SHARE:
        drawn = COMBINED
    profile = profile or drawn
    drawn_size = rng.choices((1, 3, 5), (2, 16, 3))[0]
    size = size or (4 if drawn_size == 5 and seed % 2 else drawn_size)  # cover even sizes
    names = names_of(size)
    kinds = [kind for kind in KINDS if size > 1 or kind in ALONE]
    count = 0
    if profile == "single":
        kinds, count = [rng.choice(kinds)], rng.randrange(1, 6)
    elif profile == "few":
        kinds, count = rng.sample(kinds, 3), rng.randrange(4, 12)
    elif profile == "mixed":
        count = rng.randrange(4, 14)
    elif profile in FAMILIES:
        kinds = [
            kind for kind in (*kinds, *ADDED, *TARGETED_KINDS) if kind in FAMILIES[profile]
        ] or kinds
        count = rng.randrange(4, 14)
    elif profile == "storm":
        count = rng.randrange(15, 35)
    moments = _moments(rng, count)
    if profile == "bootstrap":
        moments = [rng.uniform(0.0, BOOTSTRAP_S) for _ in moments]
    elif profile in TARGETED_PROFILES:
        moments = [*moments, *_moments(rng, count)]
    faults = [_draw(rng, rng.choice(kinds), names, at_s) for at_s in moments]
    faults += _added(seed, profile, names)
    if profile == "replays":
        moments = _moments(rng, rng.randrange(3, 9))
        faults += [_draw(rng, "consumer-replay", names, at_s) for at_s in moments]
    if profile == "retry-now":
        faults += [
            _draw(rng, "consumer-retry", names, rng.uniform(1.0, FAULTS_S)) for _ in range(40)
        ]
    if profile == "blocked":
        faults += _replays_after_blocking(rng, names)
    if profile == "replay-gaps":
        faults += _replays_into_a_filtered_backlog(rng, names)
    if profile == "replay-poison":
        faults += _replays_of_rejected_messages(rng, names)
    if profile == "rejections":
        faults = [*faults[:3], *_rejections_during_faults(rng, names)]
    if profile == "filters":
        faults += _filter_changes_during_failovers(rng, names)
    if profile == COMBINED:
        faults += _erasures_before_catching_up(rng, names)
    plan = Plan(
        seed=seed,
        profile=profile,
        size=size,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_s)),
        latency_s=rng.choice((0.0003, 0.001, 0.005, 0.02)),
        disk_s=rng.choice(((0.0002, 0.001), (0.0005, 0.003), (0.002, 0.02))),
        segment_bytes=rng.choice((4096, 8192, 16384)),
        cache_bytes=rng.choice((0, 2048, 65536)),
        consumers=rng.randrange(1, 4),
        messages=rng.randrange(60, 320) * 3 // (2 + size // 2),
        body_bytes=rng.choice((40, 200, 2000)),
        within_s=rng.choice((0.5, 2.0, 2.0, 4.0)),
        timeout_s=rng.choice((0.7, 2.5, 5.0)),
        retention_us=5_000_000
        if profile in {"replays", "responses", "filters", "resends"} and seed % 4
        else rng.choice((0, 0, 1_000_000)),
        checkpoint_entries=20
        if profile in {"snapshots", "letters"}
        else rng.choice((20, 60, 60, 10_000)),
        window=_window(profile, rng),
        customized_share=1.0
        if profile in BIASED_PROFILES or profile in {"waiting", "blocked"}
        else CUSTOMIZED_SHARE,
        settings_profile=profile
        if profile in BIASED_PROFILES
        else "letters"
        if profile in {"waiting", "blocked"}
        else "",
        waits=_waits(seed, profile) or _relays(seed, profile),
        relays=_relays(seed, profile),
        mixed=_mixed(seed, profile),
        **_keys(seed, profile),
    )
    if profile == COMBINED:
        return _with_frequent_compaction(plan, rng)
    if profile == "files" or profile.startswith("file-"):
        return _with_files(plan, rng)
    if profile == "bulk":
        return _with_large_bulk_requests(plan, rng)
    overrides = {
        "low-bandwidth": THIN,
        "rejections": IMPATIENT,
        "replay-gaps": GAPS,
        "replay-poison": GAPS,
    }.get(profile, {})
    return msgspec.structs.replace(plan, **overrides)


def _with_files(plan, rng):
    """Return the plan with many rollouts. Some seeds have keys, bulk requests or waiting clients."""
    moments = _moments(rng, rng.randrange(4, 12))
    edits = [_draw(rng, "file-edit", names_of(plan.size), at_s) for at_s in moments]
    faults = tuple(sorted((*plan.faults[::2], *edits), key=lambda fault: fault.at_s))
    keys = KeyPlan(share=0.4, bulk_share=0.5, limits=(DAY_US, 500_000), later=None)
    return msgspec.structs.replace(
        plan, has_files=True, faults=faults, consumers=max(2, plan.consumers), body_bytes=40,
        waits=rng.random() < 0.3 or plan.relays, keys=keys if rng.random() < 0.3 else None,
        window=100_000,
    )  # fmt: skip


def _with_large_bulk_requests(plan, rng):
    """Return the plan with bulk requests on links so slow that a leader is often lost during one.

    `tests.simulation.sizes` makes most of them large.
    """
    names = names_of(plan.size)
    kinds = ("kill", "power", "cut-off") if plan.size > 1 else ("kill", "power")
    losses = [
        msgspec.structs.replace(_draw(rng, rng.choice(kinds), names, at_s), node="leader", for_s=1.0)
        for at_s in (2.0, 4.5, 7.0, 9.5)
    ]  # fmt: skip
    faults = tuple(sorted((*plan.faults[::2], *losses), key=lambda fault: fault.at_s))
    return msgspec.structs.replace(
        plan, faults=faults, messages=80, body_bytes=4_000, bytes_per_s=150_000,
        within_s=4.0, timeout_s=5.0,
        keys=KeyPlan(share=0.9, bulk_share=0.8, limits=(DAY_US, 100_000), later=None),
    )  # fmt: skip


def _with_frequent_compaction(plan, rng):
    """Return the plan with many dead letters, and a log that is released every few entries.

    A large segment and small bodies keep released entries on disk, as in production.
    """
    return msgspec.structs.replace(
        plan, checkpoint_entries=20, retention_us=0, chunk_rows=rng.choice((2, 8)),
        segment_bytes=rng.choice((4096, 1 << 18, 1 << 18)), customized_share=1.0, settings_profile="letters",
        body_bytes=40,
    )  # fmt: skip


def _replays_after_blocking(rng, names):
    """Return faults that give one key several dead letters, let those block it, and replay them."""
    draw, steps = rng.random(), ("consumer-poison", "consumer-block", "letters-replay")
    times = 1.0, FAULTS_S / 2, FAULTS_S / 2 + 2
    return [
        msgspec.structs.replace(_draw(rng, kind, names, at_s), draw=draw, power=False)
        for kind, at_s in zip(steps, times, strict=True)
    ]


def _replays_into_a_filtered_backlog(rng, names):
    """Return faults that leave an ordered consumer's backlog with gaps, and replay it with another filter."""
    steps = (
        ("consumer-order", 1.5), ("consumer-filter", 2.0), ("consumer-gone", 2.5), ("consumer-filter", 6.0),
        ("consumer-replay", 6.3), ("consumer-replay", 8.0),
    )  # fmt: skip
    return [
        msgspec.structs.replace(
            _draw(rng, kind, names, at_s), for_s=5.0, power=kind == "consumer-gone"
        )
        for kind, at_s in steps
    ]


def _replays_of_rejected_messages(rng, names):
    """Return faults that replay messages which an ordered consumer has begun to reject."""
    steps = ("consumer-order", 1.5), ("consumer-poison", 5.0), ("consumer-replay", 5.1)
    return [
        msgspec.structs.replace(_draw(rng, kind, names, at_s), power=False) for kind, at_s in steps
    ]


def _erasures_before_catching_up(rng, names):
    """Return early dead letters, and a late erasure after which a node needs old entries."""
    at_s = rng.uniform(FAULTS_S / 2, FAULTS_S - 1.5)
    erasure = msgspec.structs.replace(_draw(rng, "messages-erase", names, at_s), power=False)
    faults = [erasure]
    for kind in ("consumer-poison", "consumer-refusing", "consumer-refusing"):
        early = _draw(rng, kind, names, rng.uniform(1.0, 2.0))
        faults.append(msgspec.structs.replace(early, for_s=2.0))
    kinds = ("replace-disk", "add-member") if len(names) > 1 else ()
    return faults + [_draw(rng, kind, names, at_s + rng.uniform(0.6, 1.5)) for kind in kinds]


def _added(seed, profile, names):
    """Return one to three faults from `ADDED` for a quarter of the seeds."""
    rng = random.Random(f"{seed} added")
    if profile not in ADDED_TO or len(names) < 3 or rng.random() >= 0.25:
        return []
    moments = _moments(rng, rng.randrange(1, 4))
    return [_draw(rng, rng.choice(ADDED), names, at_s) for at_s in moments]


def _filter_changes_during_failovers(rng, names):
    """Return changes of a filter, each followed within a few commits by the loss of the leader."""
    faults = []
    for at_s in _moments(rng, rng.randrange(1, 4)):
        later_s = at_s + rng.choice((0.002, 0.02, 0.2)) * rng.random()
        loss = _draw(rng, rng.choice(("kill", "power", "cut-off")), names, later_s)
        faults += [_draw(rng, "consumer-filter", names, at_s)]
        faults += [msgspec.structs.replace(loss, node="leader")] if len(names) > 1 else []
    return faults


def _rejections_during_faults(rng, names):
    """Return periods in which consumers reject writes while a node is cut off, or the leader dies.

    Producers give up on that node and retry with their keys on another, before the first attempts
    arrive at the leader.
    """
    if len(names) == 1:
        return []
    faults = []
    for at_s, kind in ((2.0, "one-way"), (5.0, "partition"), (8.0, "kill"), (9.5, "kill")):
        node = "leader" if kind == "kill" else rng.choice(names)
        fault = msgspec.structs.replace(_draw(rng, kind, names, at_s), node=node, for_s=2.5)
        faults += [msgspec.structs.replace(fault, for_s=0.3) if kind == "kill" else fault]
        faults += [  # `draw` selects each of up to three consumers
            msgspec.structs.replace(fault, kind="consumer-halved", draw=share)
            for share in (0.0, 0.5, 0.9)
        ]
    return faults


def _keys(seed, profile):
    """Return key settings for half of the seeds, and for profiles that target keys."""
    if profile == "rejections":  # nearly every request has a key, and no key expires
        return {"keys": KeyPlan(share=0.9, bulk_share=0.1, limits=(DAY_US, 100_000), later=None)}
    if profile == "resends":  # ids recur often, and none expires
        keys = KeyPlan(
            share=0.9, bulk_share=0.2, limits=(DAY_US, 100_000), later=None, provider_ids=True
        )
        return {"keys": keys}
    rng = random.Random(f"{seed} keys")
    is_targeted = profile in {"keys", "ids", "responses"}
    is_other = profile in TARGETED_PROFILES and profile != "erased"
    if not is_targeted and (is_other or rng.random() < 0.5):
        return {}
    limits, later = _key_limits(rng), _key_limits(rng)
    return {
        "keys": KeyPlan(
            share=rng.choice((0.3, 0.6, 0.9)),
            bulk_share=rng.choice((0.1, 0.3)),
            limits=limits,
            later=later if rng.random() < 0.3 else None,
            provider_ids=profile == "ids",
        ),
        "has_clock_skew": rng.random() < 0.5,
    }


def _waits(seed, profile):
    """Return whether producers wait: in a quarter of the seeds, and in ``waiting``."""
    if profile in TARGETED_PROFILES:
        return profile == "waiting" or (profile == "filters" and seed % 2 == 1)
    return random.Random(f"{seed} waits").random() < 0.25


def _relays(seed, profile):
    """Return whether crowd fronts an API: in a sixth of the seeds, and in ``responses``."""
    if profile in TARGETED_PROFILES and profile != "files":
        return profile in {"responses", "rejections"}
    return random.Random(f"{seed} front").random() < 1 / 6


def _mixed(seed, profile):
    """Return whether versions are mixed: in a fifth of the seeds, in ``versions``, and at times in ``replay-gaps``."""
    if profile in TARGETED_PROFILES:
        return profile == "versions" or (profile == "replay-gaps" and seed % 4 == 0)
    return random.Random(f"{seed} old nodes").random() < 0.2


def _key_limits(rng):
    """Return the idempotency window in log time, and the key count limit."""
    window_us = rng.choice((400_000, 2_000_000, 20_000_000, DAY_US, DAY_US))
    count_max = rng.choice((3, 16, 40, 160, 100_000)) if rng.random() > 0.05 else 0
    return window_us, count_max


def _window(profile, rng):
    """Return how far a consumer's cursor may run ahead of its watermark."""
    small, large = rng.randrange(10, 60), 100_000
    if profile in {"poison", "waiting"}:
        return small
    return small if rng.random() < 0.25 else large


def names_of(size):
    return tuple("abcde"[:size])


def _moments(rng, count):
    """Return fault times, either uniformly distributed or in bursts."""
    if rng.random() < 0.6:
        return [rng.uniform(BEGIN_S, FAULTS_S) for _ in range(count)]
    centres = [rng.uniform(BEGIN_S, FAULTS_S - 2.0) for _ in range(1 + count // 6)]
    return [min(FAULTS_S, rng.choice(centres) + rng.expovariate(1.5)) for _ in range(count)]


def _draw(rng, kind, names, at_s):
    node = rng.choice((*names, "leader"))
    for_s = rng.choice((0.05, 0.3, 1.0, 2.5, 5.0)) * (0.5 + rng.random())
    return Fault(
        at_s=round(at_s, 4),
        kind=kind,
        node=node,
        other=rng.choice(names) if len(names) > 1 else "",
        for_s=round(for_s, 4),
        count=rng.choice((1, 2, 3, rng.randrange(1, 40))),
        power=rng.random() < 0.5,
        draw=round(rng.random(), 6),
    )
