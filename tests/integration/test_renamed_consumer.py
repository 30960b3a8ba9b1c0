"""A consumer that is renamed in the file shows up in the log, the metrics and the alerts."""

from __future__ import annotations

import json
from contextlib import closing

from tests.integration.cluster import eventually
from tests.integration.single_node import Single


def problems(node):
    return {
        (each["name"], each["who"]) for each in json.loads(node.page("/api/cluster")[1])["alerts"]
    }


def test_a_renamed_consumer_is_reported_also_after_a_restart(tmp_path):
    expected = {("CrowdConsumerDuplicate", "api"), ("CrowdConsumerOrphaned", "api")}
    with closing(Single(tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]')) as node:
        assert not problems(node)
        node.file.write_text(node.file.read_text().replace('name = "api"', 'name = "backend"'))
        node.reload()
        eventually("both alerts", lambda: problems(node) == expected)
        eventually("the warning", lambda: "`crowd consumer remove api`" in node.log())
        metrics = node.page("/metrics")[1]
        for kind in ("duplicate", "orphaned"):
            assert f'crowd_consumer_misconfigured{{consumer="api",kind="{kind}"}} 1' in metrics
        node.kill()
        node.start()
        eventually("both alerts again", lambda: problems(node) == expected)
