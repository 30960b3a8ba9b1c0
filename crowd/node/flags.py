"""The command-line flags of a node, shared by ``crowd run`` and the twistd plugin."""

from __future__ import annotations

from typing import Final, NamedTuple


class NodeFlag(NamedTuple):
    name: str
    letter: str | None
    metavar: str
    help: str


# fmt: off
FLAGS: Final = (
    NodeFlag("config", "c", "FILE", "configuration file; validate it with `crowd check FILE`"),
    NodeFlag("node", None, "NAME", "the node to run, if the file describes several"),
    NodeFlag("upstream", "u", "URL", "run a single node in front of this API, without a configuration file"),
    NodeFlag("store", None, "PATH", "with --upstream, store writes to this path and pass everything else through; repeatable (default: store every write, including logins)"),
    NodeFlag("data-dir", None, "DIR", "data directory, instead of node.data_dir"),
    NodeFlag("listen", None, "ADDRESS", "address for producers, such as :2104, instead of node.listen; repeatable"),
    NodeFlag("admin", None, "ADDRESS", "address of the admin API, such as 127.0.0.1:2106, instead of node.admin"),
    NodeFlag("log-format", None, "FORMAT", "text, or json for one JSON object per line (default: text)"),
)
# fmt: on

REPEATABLE: Final = frozenset({"store", "listen"})
