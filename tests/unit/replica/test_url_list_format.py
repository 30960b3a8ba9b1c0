"""An older member would send everything to the first URL, or resolve the host name "unix"."""

from __future__ import annotations

import pytest

from crowd.config.loader import from_text
from crowd.model.command import ApplyConfig
from crowd.replica.format_version import required_log_format

TABLES = {
    "route /a": '[[route]]\npath = "/a"\nreads = "proxy"\nupstream = ',
    "consumer a": '[[consumer]]\nname = "a"\nurl = ',
}


@pytest.mark.parametrize("table", TABLES)
@pytest.mark.parametrize("urls", [["http://a", "http://b"], ["http://unix:/run/a.sock"]])
def test_list_or_socket_waits_for_log_format_4(table, urls):
    parsed = from_text(f"{TABLES[table]}{urls}", "node.toml")
    command = ApplyConfig("a", parsed.file_hash, parsed.routes, parsed.consumers)
    assert required_log_format(command) == (4, f"the list of URLs or the UNIX socket of {table}")
