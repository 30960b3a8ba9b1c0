"""A file that is cut off inside its last table is refused."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.config.loader import load_with_defaults_and_warnings
from crowd.config.outline import END_MARKER
from crowd.model.command import AddMember
from crowd.model.errors import ConfigurationError
from crowd.node.config_edits import digest_tables
from crowd.node.truncated_files import cuts_on_new_disk, require_complete_file
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_revisions import replace_disk, roll_out, start
from tests.unit.node.test_route_edits import keys

ROUTES = '[[route]]\npath = "/a"\n[[route]]\npath = "/b"\n'
CRM = f'{ROUTES}[[consumer]]\nname = "crm"\nurl = "http://crm"\n'
LIMITED = 'routes = ["/a"]\n'
EXCLUDE = '[[consumer.exclude]]\n"json:/test" = "{}"\n'
PROXY = '[[route]]\npath = "/<x>"\nstore = false\nupstream = "http://api"\n'
AUDIT = '[[consumer]]\nname = "audit"\nurl = "http://audit"\n'


@pytest.fixture(params=["utf-8", "utf-8-sig", "utf-16"])
def refuses(request, tmp_path):
    def load(text):
        newline = "\n" if request.param == "utf-8" else "\r\n"
        (path := tmp_path / "crowd.toml").write_text(text, request.param, newline=newline)
        return load_with_defaults_and_warnings(path)

    def attempt(*texts):
        *earlier, new = map(load, texts)
        recorded = [digest_tables(each.configuration) for each in earlier]
        try:
            require_complete_file(new, earlier[-1].outline.keys, recorded)
        except ConfigurationError:
            return True
        return False

    return attempt


@pytest.mark.parametrize(
    ("kept", "lost"),
    [
        (CRM, LIMITED),
        (PROXY, keys(shop=1)),
        (ROUTES + 'reply.body = """\n[[route]]\n"""\n', 'allow_from = ["10.0.0.0/8"]\n'),
        (CRM.replace("[[consumer]]", '[limits]\n[["consumer"]]'), LIMITED),
        (CRM + 'backlog_messages = 5\nwhen_full = "skip"\n', "concurrency = 200\n"),
        ('[[route]]\npath = "/<x>"\n', ROUTES + 'store = false\nupstream = "http://api"\n'),
        (CRM, LIMITED + "concurrency = 2\n" + AUDIT),
        (CRM + "# Only the pub", "lic route.\n" + LIMITED),
        (CRM + EXCLUDE.format(1), EXCLUDE.format(2)),
        (CRM + 'transform.a = "json:/a"\n' + LIMITED, 'transform.b = "json:/b"\n'),
        (ROUTES, 'allow_from = ["10.0.0.0/8"]\n' + AUDIT),
        (ROUTES, 'store = false\nupstream = "http://api"\n'),
        ('[[route]]\npath = "/k"\n', keys(shop=1).partition('"/k"')[2]),
    ],
)
def test_cut_is_refused_unless_confirmed_or_a_rollback(refuses, kept, lost):
    assert refuses(kept + lost, kept)
    assert refuses(kept, kept + lost + "\n# end\n", kept)
    assert not refuses(kept + lost, kept + "\n# end\n\n")
    assert not refuses(kept, kept + lost, kept)


def test_cut_of_an_edited_file_is_refused(refuses):
    assert refuses(CRM + LIMITED, CRM.replace("//crm", "//vendor"))
    assert refuses(CRM + LIMITED, CRM + "concurrency = 2")


@pytest.mark.parametrize(
    ("kept", "lost"),
    [
        ("[node]\n", 'trusted_proxies = ["127.0.0.1"]'),
        ("[node]\n", 'data_dir = "/srv/crowd"'),
        ("[limits]\nbacklog_messages = 100", "000"),
        ("", '[notify]\nurl = "http://chat"'),
    ],
)
def test_marker_protects_the_settings_that_need_a_restart(refuses, kept, lost):
    complete = CRM + kept + lost
    assert refuses(complete + "\n# end", CRM + kept)
    assert not refuses(complete + "\n# end", CRM + kept + "\n# end")
    assert not refuses(complete + "\n# end", CRM + AUDIT + kept + "\n# end")
    assert not refuses(complete + "\n# end", complete)


def test_file_with_the_marker_is_protected_from_a_cut_in_a_new_table(refuses):
    assert refuses(CRM + "# end", CRM + AUDIT)
    assert not refuses(CRM + "# end", CRM, CRM + AUDIT)
    assert not refuses(CRM + "# end", CRM)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (CRM + "concurrency = 2\n", CRM),
        (CRM + AUDIT, CRM),
        (ROUTES + '[[route]]\npath = "/c"', ROUTES),
        (CRM + 'filter."json:/a" = "1"', CRM + 'filter."json:/b" = "1"'),
        (CRM + 'headers = {A = "1", B = "2"}', CRM + 'headers = {A = "1"}'),
        (CRM + LIMITED + AUDIT, CRM + AUDIT),
        (CRM + LIMITED + "concurrency = 2\n", CRM + "concurrency = 2\n"),
        (CRM + LIMITED + "[limits]\n", CRM + "[limits]\n"),
        (keys(shop=1, hr=2), keys(shop=1)),
    ],
)
def test_other_removals_need_no_confirmation(refuses, old, new):
    assert not refuses(old, new)


@pytest.mark.parametrize(
    ("kept", "lost"),
    [
        (ROUTES, 'allow_from = ["10.0.0.0/8"]\n' + AUDIT),
        (ROUTES, 'store = false\nupstream = "http://api"\n'),
        ('[[route]]\npath = "/k"\n', keys(shop=1).partition('"/k"')[2]),
        ('[[route]]\npath = "/<x>"\n' + AUDIT, keys(shop=1)),
        (ROUTES + PROXY, keys(shop=1).partition('"/k"')[2]),
        (ROUTES, 'idempotency = "json:/id"'),
    ],
)
def test_new_disk_compares_with_the_ledger(tmp_path, kept, lost):
    cluster = start(kept + lost)
    ledger = cluster.ledger

    def is_cut(text, node="a"):
        (path := tmp_path / "crowd.toml").write_text(f'[node]\nname = "{node}"\n{text}')
        return any(cuts_on_new_disk(load_with_defaults_and_warnings(path).configuration, ledger))

    assert is_cut(kept)
    assert not is_cut(kept + "# end")
    assert not is_cut(kept + lost + '\n[[route]]\npath = "/new"')
    assert not is_cut(kept, "founder")
    cluster._command(AddMember("d", "d:1", ledger.last_membership_change_index))
    assert is_cut(kept, "d")


def set_last_line(cluster, last):
    for each in cluster.proposers.values():
        each.replace_configuration(replace(each.configuration, last_table=last))
    return cluster.run(1)


def test_new_disk_requires_the_marker_until_it_is_removed():
    cluster = set_last_line(start(CRM), END_MARKER)
    cut, ledger = parse(CRM + AUDIT), restored(cluster.ledger)
    assert "no final `# end`, which the last file of member a had" in next(
        cuts_on_new_disk(cut, ledger)
    )
    assert not any(cuts_on_new_disk(replace(cut, last_table=END_MARKER), ledger))
    assert any(cuts_on_new_disk(parse(CRM), ledger)), "it may have lost its [node] table"
    assert not any(cuts_on_new_disk(cut, set_last_line(cluster, "").ledger))


def test_reload_does_not_skip_the_first_check():
    cluster = set_last_line(start(CRM), END_MARKER)
    replace_disk(cluster, "a", CRM).reload("a", CRM + AUDIT)
    cluster.run_until(lambda: cluster.fatal, 20)
    assert "may be truncated" in str(cluster.fatal)


def ending_in(label, text):
    return replace(parse(text), last_table=label)


def test_new_disk_refuses_a_cut_consumer():
    ledger = start(CRM + LIMITED).ledger
    assert "without its routes" in next(cuts_on_new_disk(ending_in("consumer crm", CRM), ledger))
    assert not any(cuts_on_new_disk(ending_in("consumer crm", CRM + 'routes = ["/b"]'), ledger))


def test_new_disk_refuses_a_cut_that_equals_an_earlier_file():
    ledger = roll_out(start(CRM + PROXY), CRM + PROXY + 'allow_from = ["10.0.0.0/8"]').ledger
    assert any(cuts_on_new_disk(ending_in("route /<x>", CRM + PROXY), ledger))


def test_second_marker_is_refused(refuses):
    twice = f"{CRM}# end\n{LIMITED}# end"
    assert refuses(f"{CRM}# end", twice)
    assert not refuses(twice, twice)
