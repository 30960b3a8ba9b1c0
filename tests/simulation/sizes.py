"""Overrides that shrink crowd's limits, so that a short run reaches them.

The limits are module constants. All are reset and then set from the plan before each run, so that
no run depends on an earlier one.
"""

from __future__ import annotations

import random

from crowd.delivery import dead_letter_expiry
from crowd.delivery.scheduling import circuit_breaker, outcome, pending_queue
from crowd.ledger import definitions
from crowd.model import work_budget
from crowd.producers import bulk_request
from crowd.replica import dependencies, format_version, proposer, relocation
from crowd.storage import compaction, erasure
from crowd.storage.dead_letters import payloads, reconcile
from crowd.storage.journal import sectors
from tests.simulation import filters
from tests.simulation.plans import COMBINED

EXPIRE_EVERY_S = 0.5
ERASING_CHUNK_BYTES = 512
READ_MAX = 8
FRESH_MAX = 32
ASKED_AT_ONCE = 3
ROWS_AT_ONCE = 8
CONTENT_ERROR_S, AUTH_OR_ROUTING_S, EVICT_HEAD_S = 0.4, 1.0, 1.5
"""Short enough that messages rejected while others succeed are dead-lettered within a run."""
BLOCK_BYTES = 64
BATCH_MESSAGES = 12
"""Small enough that bulk requests reach the batch limit."""
LARGE_BULK_MESSAGES = 3
"""In the ``bulk`` profile, a request with more messages is stored as `AcceptBulkRequest`."""
ROUTES_BEFORE = 9
"""An old node's route limit, low enough that some requests exceed it."""
RELOCATING, RELOCATING_IF_COMBINED = 0.4, 0.9
"""The share of runs in which the leader relocates pending messages whenever they pin the log."""
RELOCATION_READ_BYTES = 600
"""So that a pass takes several entries, and faults interrupt it."""
_OWN = tuple(
    (module, name, getattr(module, name))
    for module, names in (
        (
            pending_queue,
            ("WINDOW", "PARK_AT", "PARK_SPAN", "KEY_QUEUED_MAX", "READ_MAX", "FRESH_MAX"),
        ),
        (outcome, ("CONTENT_ERROR_RETRY_S", "AUTH_OR_ROUTING_RETRY_S")),
        (circuit_breaker, ("EVICT_HEAD_AFTER_S",)),
        (dead_letter_expiry, ("EXPIRE_EVERY_S",)),
        (payloads, ("REQUESTS_IN_FLIGHT_MAX",)),
        (reconcile, ("STORED_PER_STEP",)),
        (proposer, ("BATCH_MESSAGES_MAX", "ASSUMED_BYTES_PER_S")),
        (bulk_request, ("BATCH_MESSAGES_MAX",)),
        (work_budget, ("WORK_MAX", "WORK_PER_STORED_BYTE")),
        (sectors, ("BLOCK_BYTES",)),
        (definitions, ("FORMAT_1_LIMITS",)),
        (erasure, ("REPAIR_TIMEOUT_S", "CHUNK_BYTES")),
        (format_version, ("FORMAT_1_LIMITS",)),
        (relocation, ("GARBAGE_FACTOR", "READ_BYTES_MAX")),
        (compaction, ("SIZE_FACTOR",)),
        (dependencies, ("FORMAT_UPGRADE_LOG_BYTES",)),
    )
    for name in names
)


def use(plan):
    """Set crowd's module constants for a plan."""
    restore_defaults()
    pending_queue.WINDOW = plan.window
    pending_queue.PARK_AT = plan.window // 2
    pending_queue.PARK_SPAN = max(1, plan.window // 10)
    outcome.CONTENT_ERROR_RETRY_S, outcome.AUTH_OR_ROUTING_RETRY_S = (
        CONTENT_ERROR_S,
        AUTH_OR_ROUTING_S,
    )
    circuit_breaker.EVICT_HEAD_AFTER_S = EVICT_HEAD_S
    pending_queue.KEY_QUEUED_MAX = max(2 * FRESH_MAX, min(plan.window, 10_000))
    pending_queue.READ_MAX, pending_queue.FRESH_MAX = READ_MAX, FRESH_MAX
    dead_letter_expiry.EXPIRE_EVERY_S = EXPIRE_EVERY_S
    payloads.REQUESTS_IN_FLIGHT_MAX = ASKED_AT_ONCE
    reconcile.STORED_PER_STEP = ROWS_AT_ONCE
    sectors.BLOCK_BYTES = BLOCK_BYTES
    erasure.REPAIR_TIMEOUT_S, erasure.CHUNK_BYTES = 2.0, ERASING_CHUNK_BYTES
    share = RELOCATING_IF_COMBINED if plan.profile == COMBINED else RELOCATING
    if random.Random(f"{plan.seed} relocation").random() < share:
        relocate_eagerly()
    if plan.profile == "filters":
        work_budget.WORK_MAX = filters.WORK_MAX
        work_budget.WORK_PER_STORED_BYTE = filters.WORK_PER_STORED_BYTE
    if plan.profile == "bulk":
        bulk_request.BATCH_MESSAGES_MAX = LARGE_BULK_MESSAGES
    if plan.mixed:
        definitions.FORMAT_1_LIMITS = format_version.FORMAT_1_LIMITS = (ROUTES_BEFORE, 256)
    if plan.bytes_per_s:
        proposer.ASSUMED_BYTES_PER_S = plan.bytes_per_s // 4
    if plan.keys:
        proposer.BATCH_MESSAGES_MAX = BATCH_MESSAGES


def relocate_eagerly():
    """Make the leader relocate pending messages whenever they pin the log."""
    relocation.GARBAGE_FACTOR, relocation.READ_BYTES_MAX = 0, RELOCATION_READ_BYTES
    dependencies.FORMAT_UPGRADE_LOG_BYTES = 1
    compaction.SIZE_FACTOR = 0  # a release past pending messages takes three checkpoints


def restore_defaults():
    """Restore crowd's module constants."""
    for module, name, value in _OWN:
        setattr(module, name, value)
