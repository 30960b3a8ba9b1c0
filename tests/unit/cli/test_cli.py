"""The `crowd` command: exit statuses and actionable error messages."""

from __future__ import annotations

import argparse
import json
import re
from pathlib import Path

import pytest

from crowd.cli import COMMANDS, build_parser, main

ROOT = Path(__file__).parents[3]


def test_configuration_written_by_init_passes_check(tmp_path, capsys):
    assert main(["init", str(tmp_path), "--nodes", "1"]) == 0
    file = capsys.readouterr().out.strip()
    assert main(["check", file]) == 0
    assert f"{file}: valid" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("path", "found"), [("/shops/*", "*"), ("/shops/:id", ":id"), ("/shops/{id}/leads", "{id}")]
)
def test_check_warns_about_path_syntax_of_other_frameworks(tmp_path, capsys, path, found):
    file = tmp_path / "node.toml"
    file.write_text(f'[[route]]\npath = "{path}"\n[[consumer]]\nname = "a"\nurl = "http://a"\n')
    assert main(["check", str(file)]) == 0
    assert f"route {path}: {found} is matched literally" in capsys.readouterr().err


def test_check_warns_about_a_key_without_effect(tmp_path, capsys):
    """The warning also appears in the JSON output."""
    file = tmp_path / "node.toml"
    file.write_text(
        '[[route]]\npath = "/a"\ncontent.body = "2 MiB"\n[[consumer]]\nname = "a"\nurl = "void:"'
    )
    warning = "route[/a].content.body has no effect because limits.max_body_size is smaller"
    assert main(["check", str(file)]) == 0
    assert f"WARNING: {file}: {warning}\n" in capsys.readouterr().err
    assert main(["check", str(file), "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["warnings"] == [warning]
    assert {each["key"]: each["default"] for each in result["settings"]}["route[/a].path"] is None


def test_check_shows_every_problem_of_every_file(tmp_path, capsys):
    for name in ("a", "b"):
        (tmp_path / f"{name}.toml").write_text("[node]\nx = 1\ny = 2\n")
    assert main(["check", str(tmp_path / "a.toml"), str(tmp_path / "b.toml")]) == 1
    assert len(capsys.readouterr().err.splitlines()) == 4


def test_init_refuses_to_overwrite_an_existing_cluster(tmp_path, capsys):
    assert main(["init", str(tmp_path), "--nodes", "1"]) == 0
    assert main(["init", str(tmp_path), "--nodes", "1"]) == 1
    assert "file already exists" in capsys.readouterr().err


def test_missing_journal_is_reported(tmp_path, capsys):
    assert main(["journal", str(tmp_path)]) == 1
    assert str(tmp_path) in capsys.readouterr().err


def test_status_without_a_cluster_is_status_1(capsys):
    assert main(["status", "--admin", "http://127.0.0.1:1"]) == 1
    assert "leader unknown" in capsys.readouterr().out


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["sink"],
        ["sink", "--port", "0", "--fail", "2"],
        ["sink", "--port", "0", "--delay", "50"],
        ["sink", "--port", "0", "--status", "99"],
        ["load", "--url", "nowhere"],
        ["load", "--url", "http://a", "--header", "x"],
    ],
)
def test_wrong_arguments_are_status_2(arguments, capsys):
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    assert ended.value.code == 2
    assert "usage:" in capsys.readouterr().err


def test_load_with_an_impossible_plan_is_refused(capsys):
    assert main(["load", "--url", "http://127.0.0.1:1/", "--connections", "0"]) == 2
    assert "--connections and --seconds must be positive" in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments",
    [
        ["sink", "--port", "70000"], ["sink", "--port", "-1"], ["init", "x", "--port", "70000"],
        ["dead", "list", "--since", "yesterday"], ["dead", "replay", "7", "--rate", "fast"],
        ["consumer", "skip", "a", "--through", "-5"], ["dead", "purge", "--all", "--yes"],
        ["init", "x", "--add", "d", "--nodes", "3"],
    ],
)  # fmt: skip
def test_invalid_arguments_exit_2_with_a_message(arguments, capsys):
    try:
        status = main(arguments)
    except SystemExit as error:
        status = error.code
    assert status == 2
    assert capsys.readouterr().err


@pytest.mark.parametrize("admin", ["http://a b", "http://127.0.0.1:x", "ftp://a", "http://[::1"])
@pytest.mark.parametrize("command", [["status"], ["member", "list"], ["consumer", "list"]])
def test_invalid_admin_url_is_reported(command, admin, capsys):
    assert main([*command, "--admin", admin]) == 2
    assert f"found {admin!r}; expected a URL such as" in capsys.readouterr().err


def subcommands_of(command):
    """Return a command's subparsers by name, or the command itself under "" if it has none."""
    (subparsers,) = [
        action for action in command._actions if isinstance(action, argparse._SubParsersAction)
    ] or [None]
    return subparsers.choices if subparsers else {"": command}


def test_every_command_and_option_is_in_the_reference():
    """An option may be in its command's section or in the sections on shared options.

    One that `--help` hides is an older name.
    """
    older_names = (ROOT / "docs/reference/older-names.md").read_text("utf-8")
    text = (ROOT / "docs/reference/commands.md").read_text("utf-8")
    common, _ = text.split("\n## `crowd run`")
    for name, command in subcommands_of(build_parser()).items():
        section = re.search(rf"^## `crowd {name}\b.*?(?=^## |\Z)", text, re.MULTILINE | re.DOTALL)
        assert section, name
        for verb, described in subcommands_of(command).items():
            assert re.search(rf"[` ]{verb}\b", section[0]), (name, verb)
            for action in described._actions:
                for option in action.option_strings:
                    if option not in {"-h", "--help"}:
                        is_hidden = action.help == argparse.SUPPRESS
                        known = older_names if is_hidden else section[0] + common
                        assert re.search(rf"[` \[]{option}\b", known), (name, verb, option)


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_and_subcommand_has_help_with_an_example(name):
    command = build_parser(name)._subparsers._group_actions[0].choices[name]
    for verb, described in subcommands_of(command).items():
        _, example = described.format_help().split("examples:\n")
        assert f"crowd {name} {verb}".rstrip() in example
        assert described.description.endswith(".")


@pytest.mark.parametrize(
    "wrong",
    [["--nodes", "10"], ["--port", "65535"], ["--cluster", "Bad Name"], ["--upstream", "nonsense"]],
)
def test_init_with_invalid_arguments_exits_2_and_writes_nothing(wrong, tmp_path, capsys):
    assert main(["init", str(tmp_path / "new"), *wrong]) == 2
    assert "expected" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()
