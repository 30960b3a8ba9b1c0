"""The check of an edit agrees with delivery on the responses that count as delivered."""

from __future__ import annotations

from itertools import product

import pytest

from crowd.config.codec import decode_consumer
from crowd.delivery.health import failure_cause_and_advice
from crowd.delivery.scheduling.outcome import ConsumerResponse, Outcome, outcome_of
from crowd.delivery.scheduling.redirect import RedirectClassifier
from crowd.ledger.table_changes import options_discarding_backlog
from tests.unit.delivery.scheduling.test_redirect import API, message
from tests.unit.node.configured_cluster import parse

SUCCESS = ([], ["none"], ["/thanks/*"], ["/*"], ["/thanks/*", "/other"], ["/*", "/thanks/1"])
FAILURE = ([], ["/thanks/2"], ["/*/*"], ["/*/*", "/thanks/2"])
STATUS_RULES = (
    "", 'success = ["4xx"]', 'success = ["4xx"], retry = [409]', 'retry = ["3xx"]',
    'success = ["3xx"], dead_letter = [302]', "success = [302]", "open_breaker = [303]",
)  # fmt: skip
LOCATIONS = (b"/thanks/1", b"/thanks/2", b"/other", b"/login")


def table(success, failure, rules):
    options = (
        f"on_redirect = {{ success = {success}, failure = {failure} }}\non_status = {{ {rules} }}"
    )
    return parse(f'[[consumer]]\nname = "a"\nurl = "http://a"\n{options}').consumers[0]


def delivering_responses(definition):
    settings = decode_consumer(definition)
    classify = RedirectClassifier(settings.on_redirect).classify
    for status, location in product((302, 303, 307, 404, 409), LOCATIONS):
        redirect = classify(status, [location], API, b"/a", message()) if status < 400 else None
        response = ConsumerResponse(status, redirect=redirect)
        if outcome_of(response, settings.on_status) is Outcome.DELIVERED:
            yield status, location


def test_every_edit_that_ends_more_messages_waits_for_the_backlog():
    tables = [table(*each) for each in product(SUCCESS, FAILURE, STATUS_RULES)]
    delivered = {each: set(delivering_responses(each)) for each in tables}
    wider = [(x, y) for x, y in product(tables, repeat=2) if delivered[y] - delivered[x]]
    assert len(wider) > 1_000
    assert [x for x in wider if not options_discarding_backlog(*x, is_rollback=True)] == []


@pytest.mark.parametrize(
    ("status", "option"),
    [(409, "on_status.success"), (302, "on_redirect.success"), (404, None), (422, None)],
)
def test_advice_names_the_option_only_if_the_response_can_mean_success(status, option):
    _, advice = failure_cause_and_advice(ConsumerResponse(status), "a")
    assert f"`{option}`" in advice if option else "success" not in advice
