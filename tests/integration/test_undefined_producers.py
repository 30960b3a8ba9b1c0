"""A real node and the commands report a name in a filter that matches no producer."""

from __future__ import annotations

from contextlib import closing

from crowd.cli import main
from tests.integration.single_node import Single
from tests.unit.node.test_route_edits import keys


def excluding(consumer, producer):
    url = f"http://127.0.0.1:9/{consumer}"
    return f'[[consumer]]\nname = "{consumer}"\nurl = "{url}"\nexclude.producer = "{producer}"\n'


def test_first_start_and_apply_name_an_undefined_producer(tmp_path, capsys):
    def apply(producer, *flags):
        file = tmp_path / "tables" / "partner.toml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(excluding("partner", producer))
        status = main(["consumer", "apply", str(file), "--directory", str(tmp_path), *flags])
        return status, capsys.readouterr().err

    tables = keys(acme=1) + excluding("audit", "acmee") + excluding("crm", "apex")
    with closing(Single(tmp_path, 'listen = "127.0.0.1:PORT"', tables)) as node:
        assert 'consumer crm has "apex"' in node.log()
        logged = [x for x in node.log().splitlines() if "configuration warning" in x]
        assert sum('"acmee"' in each for each in logged) == 1
        status, errors = apply("amce")
        assert (status, "amce" in errors) == (1, True)
        assert "partner" not in node.page("/api/consumers")[1]
        for producer, flags in (("future", ()), ("amce", ("--force",))):
            status, errors = apply(producer, *flags)
            assert status == 0
            assert f'WARNING: consumer partner has "{producer}"' in errors


def test_reload_prints_the_name_that_the_node_logs(tmp_path, capsys):
    with closing(Single(tmp_path, 'listen = "127.0.0.1:PORT"', keys(acme=1))) as node:
        (file,) = tmp_path.glob("*.toml")
        file.write_text(file.read_text() + excluding("partner", "future"))
        for is_edited in (True, False):
            assert main(["reload", "--directory", str(tmp_path)]) == 0
            assert ('consumer partner has "future"' in capsys.readouterr().err) == is_edited
        assert 'consumer partner has "future"' in node.log()
