"""A restored cluster accepts no message that only the backup's filter may exclude."""

from __future__ import annotations

import pytest

from crowd.ledger import Ledger
from crowd.model.command import (
    NO_FILE_HASH,
    REVISIONS_SINCE,
    ApplyConfig,
    BootstrapFromExistingLog,
    ProposeRevision,
    UpgradeLogFormat,
)
from tests.unit.ledger.history import BOOTSTRAP, History
from tests.unit.node.configured_cluster import parse


def shop(*keys, url="http://shop"):
    text = '[[route]]\npath = "/a"\n[[route]]\npath = "/b"\n'
    text += f'[[consumer]]\nname = "shop"\nurl = "{url}"\nroutes = ["/a"]\n'
    return parse(text + (f'filter = {{ "header:X-Key" = {list(keys)} }}' if keys else ""))


def load(history, file):
    proposal = ProposeRevision(
        "a", file.file_hash, file.routes, file.consumers, file.idempotency,
        session=history.open(), journal_id=b"a" * 16, reloaded_after=None, has_routes=True,
        variables=(), edited=(),
    )  # fmt: skip
    history.apply(proposal)


def apply(history, file):
    history.apply(ApplyConfig("a", NO_FILE_HASH, (), file.consumers))


def restore(before, after, override=None):
    history = History()
    history.apply(UpgradeLogFormat(REVISIONS_SINCE))
    load(history, before)
    if override:
        apply(history, override)
    history.apply(BootstrapFromExistingLog("new", "4567abcd", BOOTSTRAP.members[0]))
    load(history, after)
    return history


def refused(history):
    ledger = Ledger()
    ledger.restore(history.ledger.take_snapshot())
    served = ledger.served_routes("a")
    assert served == history.ledger.served_routes("a")
    return [path for path, route in ledger.routes.items() if route.id not in served]


@pytest.mark.parametrize("newer", [shop(1, 2), shop()])
@pytest.mark.parametrize(
    ("decide", "file"), [(apply, shop(1, 2)), (load, shop(1)), (load, shop(3))]
)
def test_route_is_refused_until_the_operator_chooses_a_filter(newer, decide, file):
    history = restore(shop(1), newer)
    assert refused(history) == ["/a"]
    decide(history, file)
    assert refused(history) == []


def test_route_is_served_if_the_backups_filter_drops_nothing_more():
    assert refused(restore(shop(), shop(1))) == []
    assert refused(restore(shop(1), shop(1, url="http://moved"))) == []


def test_command_from_before_the_backup_still_overrides_the_file():
    assert refused(restore(shop(1, 2), shop(1, 2), override=shop(1))) == []
