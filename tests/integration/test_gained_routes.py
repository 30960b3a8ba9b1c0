"""A real node does not give a consumer a route on which its ``exclude`` misses the value."""

from __future__ import annotations

from contextlib import closing

from flask import Flask

from crowd.cli import main
from crowd.cli.toml_text import format_toml
from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually


def test_command_needs_an_exclusion_for_the_new_variable(tmp_path, capsys):
    received, application = [], Flask(__name__)
    application.post("/<path:path>")(lambda path: received.append(path) or "")
    paths, file = ["/shops/<shop>", "/eu/<store>"], tmp_path / "table.toml"

    def apply(table):
        file.write_text(format_toml({"consumer": [table]}))
        return main(["consumer", "apply", str(file), "--directory", str(tmp_path / "nodes")])

    with serving(application) as url:
        excluded = [{"path:shop": "secret"}]
        partner = {"name": "partner", "url": url, "routes": paths[:1], "exclude": excluded}
        consumers = [partner, {"name": "other", "url": "void:", "routes": paths[1:]}]
        extra = {"route": [{"path": each} for each in paths], "consumer": consumers}
        with closing(Nodes(tmp_path, size=1, extra=extra)) as nodes:
            assert apply(partner | {"routes": paths}) == 1
            assert "route /eu/<store> lacks path:shop" in capsys.readouterr().err
            both = [*excluded, {"path:store": "secret"}]
            assert apply(partner | {"routes": paths, "exclude": both}) == 0
            for each in "/eu/secret", "/eu/open":
                assert nodes.post("a", b"{}", path=each)[0] == 200
            eventually("the open store's message arrives", lambda: "eu/open" in received)
    assert "eu/secret" not in received
