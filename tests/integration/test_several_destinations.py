"""The ``cluster/destinations`` demo: a destination that is down does not delay the others."""

from __future__ import annotations

import pytest

from tests.integration.destinations.__main__ import main
from tests.integration.destinations.postgresql import PostgreSQLServer


@pytest.mark.parametrize("away", ["http", "postgresql"])
def test_one_lead_goes_to_several_places_while_one_is_away(capfd, away):
    if lack := PostgreSQLServer.lack():
        pytest.skip(lack)
    assert main(["--away", away]) == 0
    said = capfd.readouterr().out
    assert f"{away} did not take it: connect" in said
    assert "each lead is in each place, once" in said
