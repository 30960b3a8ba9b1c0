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


def test_each_step_of_removing_a_tenants_consumer_names_the_producer(tmp_path, capsys):
    def run(*command):
        assert main([*command, "--directory", str(tmp_path)]) == 0
        return capsys.readouterr().err

    own = excluding("own", "acme").replace("exclude", "filter")
    tables = keys(acme=1, globex=2) + own + excluding("shared", "acme")
    with closing(Single(tmp_path, 'listen = "127.0.0.1:PORT"', tables)) as node:
        node.file.write_text(node.file.read_text() + 'exclude.producer = "acme"\n')  # of `api`
        assert "producer" not in run("reload")
        node.file.write_text(node.file.read_text().replace(own, ""))
        assert 'no longer has selects the producer "acme" on /k' in run("reload")
        dropped = 'no consumer selects the producer "acme" on /k'
        assert dropped in run("consumer", "remove", "own")
        assert dropped in node.page("/readyz")[1]
