"""Runs the delivery scenarios in scenarios/*.txt."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.delivery.scenario import Scenario

SCRIPTS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_scenario(path):
    """Each event produces the output recorded in its script.

    ``python -m tests.unit.delivery.test_scenarios`` regenerates the output; review the diff.
    """
    script = path.read_text("utf-8")
    scenario = Scenario()
    assert scenario.run(script) == script
    assert scenario.node.fatal == []


if __name__ == "__main__":
    for script in SCRIPTS:
        script.write_text(Scenario().run(script.read_text("utf-8")), "utf-8")
