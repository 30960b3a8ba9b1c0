"""What the previous release delivers, this version delivers with the same bytes.

The only exceptions are in `CORRECTIONS`. Each applies only if the changelog has its phrase above
the heading of the release, so a correction must be announced, and expires with the next release.

``CROWD_TEST_SEED=1`` selects other requests. ``CROWD_TEST_RELEASE=0.3.0`` selects an older release,
and then also reports the corrections that have since been removed from the list.
"""

from __future__ import annotations

import os
import random
from collections import Counter
from pathlib import Path

import pytest

from tests import released
from tests.integration.differential import differences, examples_in, manual_blocks, run_on_each
from tests.integration.varied_requests import random_cases

RELEASE = os.environ.get("CROWD_TEST_RELEASE", released.PREVIOUS)
REQUESTS_PER_EXAMPLE = 40

MORE_EXAMPLES = [
    """
    [[route]]
    path = "/shops/<shop>"
    [[consumer]]
    filter = { "path:shop" = "berlin" }
    [[consumer]]
    exclude = { "json:/test" = true }
    [[consumer]]
    exclude = { "form:website" = "spam" }
    [[consumer]]
    transform = { sku = "json:/lines/7999/sku", name = "json:/name" }
    gzip = true
    """,
    """
    [[consumer]]
    format = "cloudevents-binary"
    [[consumer]]
    format = "cloudevents-structured"
    """,
]
"""Options that the manual describes without an example."""


def is_removed(difference, *names):
    return difference.part in names and difference.new is None


def is_removed_from_element(difference, *names):
    return difference.case.route.get("bulk") and is_removed(difference, *names)


def is_guarded_spelling(difference):
    """Return whether a request for a guarded route was passed through without its guards."""
    case = difference.case
    path = case.request.target.partition(b"?")[0].decode()
    is_respelled = path.split("/", 2)[2] != case.example.routes[0]["path"][1:]
    was_passed_through = difference.part == "delivery" and difference.consumer is None
    return was_passed_through and is_respelled and case.example.is_guarded


CORRECTIONS = {
    "A route's guards cover": is_guarded_spelling,
    "`ce-crowdsubject`": lambda each: is_removed(each, "ce-crowdsubject"),
    "Other spellings of a header": lambda each: (
        is_removed_from_element(each, "ce_type", "webhook_signature")
        or (is_removed(each, "webhook_signature") and "signing_secrets" in each.consumer)
        or (is_removed(each, "ce_type") and "format" in each.consumer)
    ),
    "inherited `X-Idempotency-Key`": lambda each: is_removed_from_element(
        each, "x-idempotency-key", "idempotency_key"
    ),
    "inherited signatures": lambda each: is_removed_from_element(
        each, "x-partner-signature", "x-body-hmac"
    ),
    "turned a CloudEvent in structured mode": lambda each: (
        isinstance((each.consumer or {}).get("transform"), dict)
        and each.part in {"ce-specversion", "ce-id", "ce-source", "ce-type", "ce-time", "ce_type"}
    ),
    "kept the `Content-Range`": lambda each: (
        is_removed(each, "content-range")
        and each.consumer.get("format") == "cloudevents-structured"
    ),
    "new header `X-Crowd-Trace`": lambda each: (each.part, each.old) == ("x-crowd-trace", None),
    "new header `Crowd-Definition`": lambda x: (x.part, x.old) == ("crowd-definition", None),
}
"""By a phrase of its entry in the changelog: whether a difference is that correction."""


def describe(difference):
    request = difference.case.request
    return (
        f"{difference.part}: {difference.old!r:.200} became {difference.new!r:.200}\n"
        f"  for {request[:3]!r:.600}, now with status {difference.status}\n"
        f"  on {difference.case.route}, to {difference.consumer}"
    )


def test_deliveries_of_the_release_are_unchanged_or_announced(tmp_path):
    if reason := released.lack(RELEASE):
        pytest.skip(reason)
    released.unpack(tmp_path / "release", RELEASE)
    examples = examples_in([*manual_blocks(tmp_path / "release"), *MORE_EXAMPLES])
    rng = random.Random(os.environ.get("CROWD_TEST_SEED", "0"))
    cases = random_cases(rng, examples, REQUESTS_PER_EXAMPLE)
    trees = tmp_path / "release", Path(__file__).parents[2]
    old, new = run_on_each(trees, tmp_path, examples, cases)

    delivered = Counter(id(case.example) for case, each in zip(cases, old, strict=True) if each[1])
    assert len(delivered) > 0.9 * len(examples), "the examples must accept the requests"
    assert delivered.total() > len(cases) / 3

    announced = " ".join(released.CHANGELOG.partition(f"\n## {RELEASE} ")[0].split())
    corrections = [each for phrase, each in CORRECTIONS.items() if phrase in announced]
    unannounced = [
        each
        for each in differences(cases, old, new)
        if not any(is_correction(each) for is_correction in corrections)
    ]
    summary = Counter(each.part for each in unannounced)
    assert not summary, "\n".join(map(describe, unannounced[:20]))
