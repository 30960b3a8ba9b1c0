"""`crowd consumer apply` and a reload of a real node do not fall back to a variable's default silently."""

from __future__ import annotations

from contextlib import closing

from crowd.cli import main
from tests.integration.single_node import Single

TABLE = '[[consumer]]\nname = "crm"\nurl = "http://127.0.0.1:${CRM_PORT:-8}"\n'


def test_apply_needs_the_variable_that_the_node_has(tmp_path, capsys, monkeypatch):
    def apply(text, *flags):
        (file := tmp_path / "tables" / "crm.toml").parent.mkdir(exist_ok=True)
        file.write_text(text)
        status = main(["consumer", "apply", str(file), "--directory", str(tmp_path), *flags])
        return status, "127.0.0.1:8" in node.page("/api/consumers")[1]

    monkeypatch.setenv("CRM_PORT", "9")
    with closing(Single(tmp_path, 'listen = "127.0.0.1:PORT"', TABLE)) as node:
        monkeypatch.delenv("CRM_PORT")
        assert apply(TABLE) == (1, False)
        assert "CRM_PORT, which is unset or empty in this shell" in capsys.readouterr().err
        assert apply(TABLE.replace(":-8", ":-9")) == (0, False), "it changes nothing"
        assert apply(TABLE.replace(":-8", ":-9") + "keep_host = true") == (0, False)
        assert apply(TABLE, "--force") == (1, False)
        assert apply(TABLE.replace("CRM_PORT", "MISSPELLED")) == (1, False)
        assert apply(TABLE.replace('"crm"', '"new"')) == (1, False)
        monkeypatch.setenv("CRM_PORT", "8")
        assert apply(TABLE) == (0, True)


def test_reload_and_check_refuse_a_new_default_that_changes_a_url(tmp_path, capsys):
    with closing(Single(tmp_path, 'listen = "127.0.0.1:PORT"')) as node:
        node.file.write_text(node.file.read_text().replace(':9"', ':${MISSPELLED:-8}"'))
        assert main(["reload", "--directory", str(tmp_path)]) == 1
        assert "new environment variable MISSPELLED" in capsys.readouterr().err
        assert main(["check", "--strict", str(node.file)]) == 1
        assert "the node would not start: found the new environment" in capsys.readouterr().err


def test_variable_that_a_reload_introduces_is_no_longer_new(tmp_path):
    with closing(Single(tmp_path, 'listen = "127.0.0.1:PORT"')) as node:
        text = node.file.read_text()
        for default in "98":
            node.file.write_text(text.replace(':9"', f':${{API_PORT:-{default}}}"'))
            assert main(["reload", "--directory", str(tmp_path)]) == 0


def test_reload_names_a_new_variable_without_a_value(tmp_path, capsys):
    with closing(Single(tmp_path, 'listen = "127.0.0.1:PORT"')) as node:
        node.file.write_text(node.file.read_text() + TABLE)
        for is_new in (True, False):
            assert main(["reload", "--directory", str(tmp_path)]) == 0
            assert ("default of ${CRM_PORT}" in capsys.readouterr().err) == is_new
