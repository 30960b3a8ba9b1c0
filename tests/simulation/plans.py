"""Run plans: the parameters and fault schedule that a seed generates before the run.

Plans are plain values, so a failing run can be shrunk by removing faults. The generator cannot know
the cluster's state, so a fault whose precondition fails is skipped at run time. Faults are
implemented in `tests.simulation.faults` and `tests.simulation.operators`, and consumer settings in
`tests.simulation.manners`.
"""

from __future__ import annotations

import random

import msgspec

from crowd.ledger.position_chunk import CHUNK_ROWS
from tests.simulation.manners import MANNERLY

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
    chance: float = 0.0


class KeyPlan(msgspec.Struct, frozen=True):
    """Idempotency key usage and limits for a run.

    `share` is the fraction of requests that are keyed or bulk, and `groups` the bulk fraction of
    those. `bounds` is (window in microseconds, count limit). A restarted node switches to `later`,
    if set. With `provider_ids`, most keys are selected from the message.
    """

    share: float
    groups: float
    bounds: tuple[int, int]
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
    patience_s: float = 2.5
    retention_us: int = 0
    checkpoint_entries: int = 60
    window: int = 100_000
    mannerly: float = MANNERLY
    """Fraction of consumers with randomized delivery settings (`tests.simulation.manners`)."""
    bent: str = ""
    keys: KeyPlan | None = None
    """None disables idempotency keys."""
    waits: bool = False
    """Whether producers wait for consumers."""
    bytes_a_second: int = 0
    """Bandwidth of each direction between two nodes; 0 means unlimited."""
    are_apart: bool = False
    """Whether the nodes' wall clocks are up to a year off."""
    mixed: bool = False
    """Whether old and new versions are mixed (`tests.simulation.versions`)."""
    front: bool = False
    """Whether clients get the API's responses, and consumers may be non-idempotent
    (`tests.simulation.front`).
    """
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
TARGETED_KINDS = ("split-change", "old-copy", "consumer-replay", "consumer-filter")
"""Drawn only by the targeted profiles in `TARGETED_PROFILES`, since their preconditions are rare."""
FAMILIES = {
    "network": NETWORK,
    "disk": DISK,
    "nodes": NODES,
    "members": (*MEMBERS, "kill", "power", "power-all", "cut-off", "partition", "slow-disk"),
    "torn": ("trap-step", "trap-sync", "trap-write", "power", "power-all", "cut-off", "slow-disk"),
    "rotten": ("bad-sector", "bit-rot", "memory-rot", "tail-rot", "restart", "kill", "cut-off"),
    "deposed": ("cut-off", "one-way", "partition", "slow-disk", "pause", "slow-link", "kill"),
    "relapse": ("garbled-report", "failed-sync", "failed-sync", "failed-write", "kill", "power", "cut-off"),
    "backlog": ("consumer-gone", "consumer-failing", "kill", "cut-off", "power", "replace-disk"),
    "birth": ("kill", "power", "partition", "one-way", "slow-network", "slow-disk", "trap-step"),
    "ill": ("hanging-disk",),
    "thin": ("clock-jump", "consumer-slow"),
    "filled": ("no-space", "no-space", "no-space", "full-disk", "power"),
    "room": ("full-disk", "full-disk", "full-disk", "restart", "slow-link"),
    "woken": ("pause-cut-off", "pause-cut-off", "pause-in-turn", "consumer-slow"),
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
    "orders": (
        "consumer-failing", "consumer-poison", "consumer-mute", "consumer-far", "consumer-far",
        "consumer-refusing", "consumer-order", "consumer-skip", "letters-replay", "letters-purge",
        "kill", "cut-off", "restart",
    ),
    "trials": (
        "consumer-failing", "consumer-gone", "consumer-barring", "consumer-poison", "consumer-alike",
        "consumer-halved", "consumer-slow", "kill", "cut-off", "restart",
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
    "straggling": (
        "consumer-poison", "consumer-poison", "consumer-failing", "consumer-slow",
        "consumer-gone", "letters-replay", "kill", "cut-off", "power",
    ),
    "waiting": (
        "consumer-refusing", "consumer-refusing", "consumer-poison", "consumer-failing",
        "consumer-skip", "letters-replay", "letters-elsewhere", "letters-purge", "cut-off",
        "kill", "half-open", "slow-network", "slow-disk", "slow-disk",
    ),
    "front": (
        "consumer-refusing", "consumer-refusing", "consumer-barring", "consumer-poison",
        "consumer-failing", "consumer-gone", "consumer-gone", "consumer-mute", "consumer-alike",
        "consumer-replay", "consumer-add", "letters-replay", "cut-off", "kill", "restart", "slow-disk",
    ),
    "rejections": (
        "consumer-halved", "consumer-refusing", "slow-link", "slow-disk", "pause", "cut-off", "kill",
    ),
    "versions": (
        "restart", "restart", "restart-all", "kill", "power", "kill-all", "cut-off", "partition",
        "half-open", "replace-disk", "add-member", "slow-disk",
    ),
    "copies": ("old-copy", "old-copy", "old-copy", "slow-link", "slow-disk", "cut-off", "one-way"),
    "clocks": (
        "clock-jump", "clock-jump", "kill-all", "power-all", "restart-all", "kill", "restart", "cut-off",
    ),
    "keys": (
        "cut-off", "cut-off", "partition", "one-way", "half-open", "slow-network", "kill", "power",
        "restart", "pause-cut-off", "slow-disk", "slow-disk", "clock-jump", "replace-disk",
        "add-member",
    ),
}  # fmt: skip
FAMILIES["ids"] = FAMILIES["keys"]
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
BIASED_PROFILES = ("letters", "orders", "trials", "straggling")
"""Targeted profiles that also bias the consumers' settings."""
TARGETED_PROFILES = (
    "bugs",
    "copies",
    "clocks",
    "destinations",
    "filters",
    "front",
    "rejections",
    "torn", "rotten", "deposed", "relapse", "backlog", "birth", "room", "woken", "snapshots",
    "reconfiguration", "stretches", "keys", "ids", "erased", "replays", "waiting", "versions", "ill", "thin", "filled", *BIASED_PROFILES,
)  # fmt: skip
"""Targeted profiles, run only on request. Each exercises particular safeguards."""
THIN = {
    "bytes_a_second": 40_000, "body_bytes": 60_000, "messages": 8, "within_s": 10.0,
    "patience_s": 12.0, "latency_s": 0.005,
}  # fmt: skip
"""Low bandwidth: a message takes up to 1.5 s per hop, longer than an election."""
IMPATIENT = {"patience_s": 0.7, "messages": 300, "body_bytes": 40, "consumers": 3, "mannerly": 0.0}
"""Many producers that soon retry on another node, and several consumers without restrictions."""
BOOTSTRAP_S = 1.5
DAY_US = 86_400 * 10**6


def make_plan(seed, *, profile=None, size=None):
    """Return the plan for a seed."""
    chance = random.Random(f"{seed} plan")
    drawn = chance.choices(PROFILES, WEIGHTS)[0]
    if random.Random(f"{seed} combined").random() < COMBINED_SHARE:
        drawn = COMBINED
    profile = profile or drawn
    drawn_size = chance.choices((1, 3, 5), (2, 16, 3))[0]
    size = size or (4 if drawn_size == 5 and seed % 2 else drawn_size)  # cover even sizes
    names = names_of(size)
    kinds = [kind for kind in KINDS if size > 1 or kind in ALONE]
    count = 0
    if profile == "single":
        kinds, count = [chance.choice(kinds)], chance.randrange(1, 6)
    elif profile == "few":
        kinds, count = chance.sample(kinds, 3), chance.randrange(4, 12)
    elif profile == "mixed":
        count = chance.randrange(4, 14)
    elif profile in FAMILIES:
        kinds = [
            kind for kind in (*kinds, *ADDED, *TARGETED_KINDS) if kind in FAMILIES[profile]
        ] or kinds
        count = chance.randrange(4, 14)
    elif profile == "storm":
        count = chance.randrange(15, 35)
    moments = _moments(chance, count)
    if profile == "birth":
        moments = [chance.uniform(0.0, BOOTSTRAP_S) for _ in moments]
    elif profile in TARGETED_PROFILES:
        moments = [*moments, *_moments(chance, count)]
    faults = [_draw(chance, chance.choice(kinds), names, at_s) for at_s in moments]
    faults += _added(seed, profile, names)
    if profile == "replays":
        moments = _moments(chance, chance.randrange(3, 9))
        faults += [_draw(chance, "consumer-replay", names, at_s) for at_s in moments]
    if profile == "rejections":
        faults = [*faults[:3], *_rejections_during_faults(chance, names)]
    if profile == "filters":
        faults += _filter_changes_during_failovers(chance, names)
    if profile == COMBINED:
        faults += _erasures_before_catching_up(chance, names)
    plan = Plan(
        seed=seed,
        profile=profile,
        size=size,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_s)),
        latency_s=chance.choice((0.0003, 0.001, 0.005, 0.02)),
        disk_s=chance.choice(((0.0002, 0.001), (0.0005, 0.003), (0.002, 0.02))),
        segment_bytes=chance.choice((4096, 8192, 16384)),
        cache_bytes=chance.choice((0, 2048, 65536)),
        consumers=chance.randrange(1, 4),
        messages=chance.randrange(60, 320) * 3 // (2 + size // 2),
        body_bytes=chance.choice((40, 200, 2000)),
        within_s=chance.choice((0.5, 2.0, 2.0, 4.0)),
        patience_s=chance.choice((0.7, 2.5, 5.0)),
        retention_us=5_000_000
        if profile in {"replays", "front", "filters"} and seed % 4
        else chance.choice((0, 0, 1_000_000)),
        checkpoint_entries=20
        if profile in {"snapshots", "letters"}
        else chance.choice((20, 60, 60, 10_000)),
        window=_window(profile, chance),
        mannerly=1.0 if profile in BIASED_PROFILES or profile == "waiting" else MANNERLY,
        bent=profile if profile in BIASED_PROFILES else "letters" if profile == "waiting" else "",
        waits=_waits(seed, profile) or _front(seed, profile),
        front=_front(seed, profile),
        mixed=_mixed(seed, profile),
        **_keys(seed, profile),
    )
    if profile == COMBINED:
        return _with_frequent_compaction(plan, chance)
    overrides = {"thin": THIN, "rejections": IMPATIENT}.get(profile, {})
    return msgspec.structs.replace(plan, **overrides)


def _with_frequent_compaction(plan, chance):
    """Return the plan with many dead letters, and a log that is released every few entries.

    A large segment and small bodies keep released entries on disk, as in production.
    """
    return msgspec.structs.replace(
        plan, checkpoint_entries=20, retention_us=0, chunk_rows=chance.choice((2, 8)),
        segment_bytes=chance.choice((4096, 1 << 18, 1 << 18)), mannerly=1.0, bent="letters",
        body_bytes=40,
    )  # fmt: skip


def _erasures_before_catching_up(chance, names):
    """Return early dead letters, and a late erasure after which a node needs old entries."""
    at_s = chance.uniform(FAULTS_S / 2, FAULTS_S - 1.5)
    erasure = msgspec.structs.replace(_draw(chance, "messages-erase", names, at_s), power=False)
    faults = [erasure]
    for kind in ("consumer-poison", "consumer-refusing", "consumer-refusing"):
        early = _draw(chance, kind, names, chance.uniform(1.0, 2.0))
        faults.append(msgspec.structs.replace(early, for_s=2.0))
    kinds = ("replace-disk", "add-member") if len(names) > 1 else ()
    return faults + [_draw(chance, kind, names, at_s + chance.uniform(0.6, 1.5)) for kind in kinds]


def _added(seed, profile, names):
    """Return one to three faults from `ADDED` for a quarter of the seeds."""
    chance = random.Random(f"{seed} added")
    if profile not in ADDED_TO or len(names) < 3 or chance.random() >= 0.25:
        return []
    moments = _moments(chance, chance.randrange(1, 4))
    return [_draw(chance, chance.choice(ADDED), names, at_s) for at_s in moments]


def _filter_changes_during_failovers(chance, names):
    """Return changes of a filter, each followed within a few commits by the loss of the leader."""
    faults = []
    for at_s in _moments(chance, chance.randrange(1, 4)):
        later_s = at_s + chance.choice((0.002, 0.02, 0.2)) * chance.random()
        loss = _draw(chance, chance.choice(("kill", "power", "cut-off")), names, later_s)
        faults += [_draw(chance, "consumer-filter", names, at_s)]
        faults += [msgspec.structs.replace(loss, node="leader")] if len(names) > 1 else []
    return faults


def _rejections_during_faults(chance, names):
    """Return periods in which consumers reject writes while a node is cut off, or the leader dies.

    Producers give up on that node and retry with their keys on another, before the first attempts
    arrive at the leader.
    """
    if len(names) == 1:
        return []
    faults = []
    for at_s, kind in ((2.0, "one-way"), (5.0, "partition"), (8.0, "kill"), (9.5, "kill")):
        node = "leader" if kind == "kill" else chance.choice(names)
        fault = msgspec.structs.replace(_draw(chance, kind, names, at_s), node=node, for_s=2.5)
        faults += [msgspec.structs.replace(fault, for_s=0.3) if kind == "kill" else fault]
        faults += [  # `chance` selects each of up to three consumers
            msgspec.structs.replace(fault, kind="consumer-halved", chance=share)
            for share in (0.0, 0.5, 0.9)
        ]
    return faults


def _keys(seed, profile):
    """Return key settings for half of the seeds, and for profiles that target keys."""
    if profile == "rejections":  # nearly every request has a key, and no key expires
        return {"keys": KeyPlan(share=0.9, groups=0.1, bounds=(DAY_US, 100_000), later=None)}
    chance = random.Random(f"{seed} keys")
    is_targeted = profile in {"keys", "ids", "front"}
    is_other = profile in TARGETED_PROFILES and profile != "erased"
    if not is_targeted and (is_other or chance.random() < 0.5):
        return {}
    bounds, later = _bounds(chance), _bounds(chance)
    return {
        "keys": KeyPlan(
            share=chance.choice((0.3, 0.6, 0.9)),
            groups=chance.choice((0.1, 0.3)),
            bounds=bounds,
            later=later if chance.random() < 0.3 else None,
            provider_ids=profile == "ids",
        ),
        "are_apart": chance.random() < 0.5,
    }


def _waits(seed, profile):
    """Return whether producers wait: in a quarter of the seeds, and in ``waiting``."""
    if profile in TARGETED_PROFILES:
        return profile == "waiting" or (profile == "filters" and seed % 2 == 1)
    return random.Random(f"{seed} waits").random() < 0.25


def _front(seed, profile):
    """Return whether crowd fronts an API: in a sixth of the seeds, and in ``front``."""
    if profile in TARGETED_PROFILES:
        return profile in {"front", "rejections"}
    return random.Random(f"{seed} front").random() < 1 / 6


def _mixed(seed, profile):
    """Return whether versions are mixed: in a fifth of the seeds, and in ``versions``."""
    if profile in TARGETED_PROFILES:
        return profile == "versions"
    return random.Random(f"{seed} old nodes").random() < 0.2


def _bounds(chance):
    """Return the idempotency window in log time, and the key count limit."""
    window_us = chance.choice((400_000, 2_000_000, 20_000_000, DAY_US, DAY_US))
    count_max = chance.choice((3, 16, 40, 160, 100_000)) if chance.random() > 0.05 else 0
    return window_us, count_max


def _window(profile, chance):
    """Return how far a consumer's cursor may run ahead of its watermark."""
    small, large = chance.randrange(10, 60), 100_000
    if profile in {"straggling", "waiting"}:
        return small
    return small if chance.random() < 0.25 else large


def names_of(size):
    return tuple("abcde"[:size])


def _moments(chance, count):
    """Return fault times, either uniformly distributed or in bursts."""
    if chance.random() < 0.6:
        return [chance.uniform(BEGIN_S, FAULTS_S) for _ in range(count)]
    centres = [chance.uniform(BEGIN_S, FAULTS_S - 2.0) for _ in range(1 + count // 6)]
    return [min(FAULTS_S, chance.choice(centres) + chance.expovariate(1.5)) for _ in range(count)]


def _draw(chance, kind, names, at_s):
    node = chance.choice((*names, "leader"))
    for_s = chance.choice((0.05, 0.3, 1.0, 2.5, 5.0)) * (0.5 + chance.random())
    return Fault(
        at_s=round(at_s, 4),
        kind=kind,
        node=node,
        other=chance.choice(names) if len(names) > 1 else "",
        for_s=round(for_s, 4),
        count=chance.choice((1, 2, 3, chance.randrange(1, 40))),
        power=chance.random() < 0.5,
        chance=round(chance.random(), 6),
    )
