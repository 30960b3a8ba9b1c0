"""`crowd consumer apply` outlasts an unrelated edit, a restart, a recovery and a restore."""

from __future__ import annotations

import json
from contextlib import closing

from crowd.cli import main
from crowd.config.loader import load_file
from crowd.config.value_types import admin_url
from tests.integration.cluster import eventually
from tests.integration.single_node import Single

TABLE = '[[consumer]]\nname = "crm"\nurl = "void:"\nconcurrency = {}\n'
WARNING = "the cluster's definition of crm (concurrency) is in force"


def test_operators_definition_stays_until_its_table_is_edited(tmp_path, capsys):
    with closing(
        Single(tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]', TABLE.format(11))
    ) as node:
        settings = load_file(node.file).node
        where = [
            "--admin",
            admin_url(settings.admin),
            "--token-file",
            f"{settings.directory}/token",
        ]

        def crowd(*arguments):
            capsys.readouterr()
            assert main(list(map(str, arguments))) == 0, capsys.readouterr()
            return capsys.readouterr().out

        def edit(old, new):
            node.file.write_text(node.file.read_text().replace(old, new))

        def concurrency():
            consumers = json.loads(node.page("/api/consumers")[1])["consumers"]
            return {each["name"]: each["definition"]["concurrency"] for each in consumers}["crm"]

        def assert_overridden():
            eventually("the alert", lambda: WARNING in crowd("status", *where))
            assert concurrency() == 9
            assert node.page("/readyz")[0] == 200

        (tmp_path / "crm.toml").write_text(TABLE.format(9))
        crowd("consumer", "apply", tmp_path / "crm.toml", *where)
        edit('name = "crm"', 'name = "other"\nurl = "void:"\n[[consumer]]\nname = "crm"')
        node.reload()
        eventually("the edit", lambda: "consumer other added by the configuration" in node.log())
        assert_overridden()
        eventually("the warning", lambda: WARNING in node.log())
        assert node.log().count("concurrency from 11 to 9") == 1
        crowd("backup", tmp_path / "backup", *where)

        node.kill()
        crowd("recover", node.file, "--yes")
        node.start()
        assert_overridden()

        node.kill()
        (tmp_path / settings.directory).rename(tmp_path / "lost")
        crowd("restore", tmp_path / "backup", node.file)
        node.start()
        assert_overridden()

        node.kill()
        edit("concurrency = 11", "concurrency = 12")
        node.start()
        eventually("the edited table", lambda: concurrency() == 12)
        assert WARNING not in crowd("status", *where)
