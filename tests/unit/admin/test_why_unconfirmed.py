"""`crowd why` for a delivery whose success crowd guessed."""

from __future__ import annotations

import pytest

from crowd.admin.ops.why import MessageDeliveryExplainer
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.delivery.scheduling.redirect import Redirect, RedirectMeaning
from crowd.model.message import Position
from tests.unit.waiting.test_results_table import Site, response


@pytest.mark.parametrize(("status", "advice"), [(200, "error page"), (303, "see the location")])
def test_advice_names_a_location_only_after_a_redirect(status, advice):
    result = ConsumerResponse(status, redirect=Redirect(RedirectMeaning.PROBABLE_SUCCESS))
    site = Site("upstream", response(503), result).post(3)
    dispatcher, found = site.dispatchers[site.cluster.leader], []
    explainer = MessageDeliveryExplainer(site.cluster.clock, site.leader, dispatcher, None)
    explainer.explain_delivery_locally(Position(1)).addBoth(found.append)
    assert advice in found[0]["consumers"][0]["do"]
