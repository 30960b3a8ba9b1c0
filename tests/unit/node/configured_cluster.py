"""The in-process test cluster, with a configuration file on each member."""

from __future__ import annotations

from functools import lru_cache

from crowd.config.loader import from_text
from crowd.model.command import NO_FILE_HASH, ApplyConfig, RemoveConsumer
from crowd.node.config_edits import consumers_in_force
from crowd.node.config_record import ConfigRecord
from crowd.node.config_sync import ConfigFileProposer
from crowd.node.config_warnings import overridden_table_warnings
from tests.unit.replica.cluster import Cluster


def file(crm=1, audit=1, *, keys=1000, method="POST", reply=200, more=""):
    """Return a file with two consumers of the given concurrency. None omits a consumer."""
    text = f"[limits]\nidempotency_keys = {keys}\n"
    text += f'[[route]]\npath = "/leads"\nmethods = ["{method}"]\nreply.status = {reply}\n'
    for name, concurrency in (("crm", crm), ("audit", audit)):
        if concurrency is not None:
            text += f'[[consumer]]\nname = "{name}"\nurl = "http://{name}"\n'
            text += f"concurrency = {concurrency}\n"
    return text + more


def parse(text, node="a"):
    """Parsing would take a third of these tests' time, so reuse what depends only on the text."""
    has_references = any(each in text for each in ("$", "file", "schema", "env:"))
    return (_parse.__wrapped__ if has_references else _parse)(text, node)


@lru_cache(maxsize=256)
def _parse(text, node):
    return from_text(f'[node]\nname = "{node}"\n{text}', "node.toml")


class ConfiguredCluster(Cluster):
    """Members in `old` behave as release 0.3.0 does: they propose every table, and keep no record."""

    def __init__(self, size=3, seed=1, **more):
        super().__init__(size, seed, **more)
        self.files = dict.fromkeys(self.names, file())
        self.proposers, self.old = {}, set()

    def _start(self, name, peers):
        super()._start(name, peers)
        engine, config = self.engines[name], parse(self.files[name], name)
        whole = ApplyConfig(
            name, config.file_hash, config.routes, config.consumers, config.idempotency
        )
        engine.housekeeper.propose_until(
            "file", lambda _: name not in self.old or self.is_applied(name), lambda: whole
        )
        if name not in self.old:
            record = ConfigRecord(self.disks[name], self.writers[name][1], f"/{name}")
            proposer = ConfigFileProposer(engine, config, record)
            self.proposers[name] = proposer
            proposer.start()

    def is_applied(self, name):
        applied = self.engines[name].ledger.config_hash_by_node.get(name)
        return applied == parse(self.files[name]).file_hash

    def sync(self):
        """Run until all running members have applied each other's files."""
        hashes = {name: parse(self.files[name]).file_hash for name in self.engines}

        def is_synced(engine):
            is_applied = hashes.items() <= engine.ledger.config_hash_by_node.items()
            return is_applied and engine.proposer.has_open_session

        self.run_until(lambda: self.leader and all(map(is_synced, self.engines.values())), 20)
        assert not self.fatal
        return self

    def reload(self, name, text):
        self.files[name] = text
        self.proposers[name].replace_configuration(parse(text, name))
        return self

    def restart(self, name, text=None):
        self.crash(name)
        self.files[name] = text or self.files[name]
        return self.start(name)

    @property
    def ledger(self):
        return self.engines[self.leader].ledger

    def _command(self, command):
        assert self.engines[self.leader].try_propose(command)
        return self.run(0.3)

    def apply(self, text):
        """Do what `crowd consumer apply` does."""
        return self._command(ApplyConfig(self.leader, NO_FILE_HASH, (), parse(text).consumers))

    def remove(self, consumer):
        return self._command(RemoveConsumer(self.ledger.consumer_id(consumer), "drop"))

    def in_force(self):
        """Return each consumer's concurrency."""
        return {name: each.concurrency for name, each in consumers_in_force(self.ledger).items()}

    def warnings(self, name):
        node = self.proposers[name]
        found = overridden_table_warnings(node.configuration, self.ledger, node.lost_variables)
        return [each.one_line_text for each in found]
