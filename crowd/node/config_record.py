"""Durable record of the configuration files that this node has loaded: ``config-record.json``.

The ledger has the hash of the last file that it applied for each node. The record maps that hash to
a digest of each table, which shows which tables of a later file were edited. A file is recorded
before it is proposed, like a write-ahead log, so a crash at any point leaves the two consistent.

From log format 5 on, the ledger has those digests itself (`crowd.ledger.revisions`). The record then
serves a node's first revision, and the checks of a file before it is proposed. It also has the
conflicts that the ledger forgets, the reasons to refuse the last file, and after a restore the old cluster's file.

The record is local, holds no secrets, and may be lost: `crowd.node.config_edits` then
keeps the cluster's definitions. Releases before 0.4.0 ignore it.
"""

from __future__ import annotations

import os
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from crowd.config.schema_fields import SchemaFields  # noqa: TC001  needed to decode the record

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Sequence

    from crowd.config.outline import WrittenKeys
    from crowd.model.definition import RouteDefinition
    from crowd.storage.journal.interfaces import FileSystem, IoExecutor

FILE_NAME: Final = "config-record.json"

FILES_MAX: Final = 8
"""Maximum files in the record. It needs the applied one, and those that are loaded until the next
is applied, which is more than one only while the node has no quorum, or withholds its file.
"""

OBJECTIONS_MAX: Final = 20
"""Maximum objections in the record. The node logs all of them."""

_READ_ERRORS: Final = (OSError, msgspec.MsgspecError, UnicodeDecodeError)

type Conflicts = dict[bytes, tuple[bool, int]]
"""By digest of a table or term: whether it is in conflict, and its consumer's ID (`crowd.node.lasting_conflicts`)."""


class KeyScope(msgspec.Struct, frozen=True, omit_defaults=True):
    """The settings that scope a route's idempotency keys (`crowd.node.key_scope_warnings`)."""

    is_stored: bool = False
    has_producers: bool = False
    replaces_keys: bool = False
    has_cookies: bool = False
    issuer: str = ""
    claims: tuple[tuple[str, str], ...] = ()


class MessageShape(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a route does to the values that a filter reads (`crowd.node.route_edits`).

    ``producers`` are names by a digest of their credential. ``values`` has, by selector, the setting
    that adds, removes or changes its value.
    """

    producers: dict[str, str] = {}
    values: dict[str, str] = {}


class RouteShape(msgspec.Struct, frozen=True, omit_defaults=True):
    """Which requests a route takes, and how it stores them. ``message`` is None if that is unknown."""

    methods: tuple[str, ...]
    message: MessageShape | None = None
    is_stored: bool = True
    reads: str = "refuse"
    checks: tuple[str, ...] | None = None
    """A digest of each of its `RouteGuards.checks`; None if they are unknown."""

    @classmethod
    def of(cls, route: RouteDefinition, message: MessageShape | None = None) -> RouteShape:
        return cls(route.methods, message, reads=route.reads)


class FileDigests(msgspec.Struct, frozen=True):
    """One version of a configuration file: its hash, and the digest of each table by its label.

    ``variables`` names the environment variables that were set for each consumer's table, and
    ``lost_variables`` those of them that no longer are (see `config_edits.digest_tables`).
    ``required_auth`` is as in `crowd.node.auth_warnings`, ``kept_keys`` as in
    `crowd.producers.shared_keys`, and the two between are for `crowd.node.startup_refusals`. A
    record of 0.4.0 ends with ``lost_variables``.
    """

    file_hash: bytes
    tables: dict[str, bytes]
    variables: dict[str, tuple[str, ...]] = {}
    lost_variables: dict[str, tuple[str, ...]] = {}
    required_auth: dict[str, tuple[str, ...]] = {}
    has_routes: bool = False
    set_variables: tuple[str, ...] = ()
    kept_keys: dict[str, dict[str, bool]] | None = None
    key_scopes: dict[str, KeyScope] = {}
    admin: str = ""
    """The node's admin endpoint, for a command that is given only the data directory."""
    message_shape: bytes = b""
    options: dict[str, dict[str, bytes]] = {}
    """By label and key: the digest of each option of a consumer (`crowd.node.undone_commands`)."""
    routes: dict[str, RouteShape] = {}
    apis: dict[str, str] = {}
    """As in `crowd.node.api_warnings`."""
    restrictions: dict[str, dict[str, tuple[str, ...]]] = {}
    """By stored route, as in `crowd.config.restrictions`."""
    schema_fields: dict[str, SchemaFields] = {}
    open_methods: dict[str, dict[str, str]] = {}
    """As in `crowd.node.opened_methods`."""
    unset_variables: tuple[str, ...] | None = None
    """For `crowd.node.unset_variables`. None in a record of 0.5.0 or earlier."""
    whole_routes: dict[str, bytes] = {}
    """By path, as in `config_edits.digest_whole_routes`."""
    unchecked_copies: tuple[str, ...] = ()
    """The result of `routes_with_unchecked_copies`."""

    def checks_of(self, path: str) -> object:
        """Return a value that is equal for files which admit and store the same requests on a route."""
        shape = self.routes.get(path)
        return self.restrictions.get(path), shape and (shape.methods, shape.message)


class RestoredNodeCandidates(msgspec.Struct, frozen=True):
    """The members that may be the node of the restore at `restore_index`, and have no accepted file.

    Each has its journal ID, which a new disk changes.
    """

    restore_index: int = 0
    members: tuple[tuple[str, bytes], ...] = ()


class _Contents(msgspec.Struct, frozen=True):
    files: tuple[FileDigests, ...] = ()
    logged_index: int = 0
    conflicts: Conflicts | None = None
    predecessor: FileDigests | None = None
    objections: dict[bytes, tuple[str, ...]] = {}
    written_keys: dict[str, tuple[str, ...]] = {}
    awaits_first_check: bool = False
    reload_problems: tuple[str, ...] = ()
    config_path: bytes = b""
    restored_hash: bytes = b""
    restored_node: RestoredNodeCandidates = RestoredNodeCandidates()
    is_new_disk: bool = False


def _read(filesystem: FileSystem, directory: str) -> _Contents:
    with closing(filesystem.open(f"{directory}/{FILE_NAME}")) as file:
        return msgspec.json.decode(file.read(file.size(), 0), type=_Contents)


def _write(filesystem: FileSystem, directory: str, contents: _Contents) -> None:
    path = f"{directory}/{FILE_NAME}"
    temporary = f"{path}.new"
    with closing(filesystem.open(temporary, create=True)) as file:
        file.write(msgspec.json.encode(contents), 0)
        # Sync before the rename, so that a crash leaves either the old or the new record.
        file.sync()
    filesystem.rename(temporary, path)
    # Make the name durable before the configuration is proposed.
    filesystem.sync_directory(directory)


def read_recorded_files(filesystem: FileSystem, directory: str) -> tuple[FileDigests, ...]:
    """Return the files in a node's record; none if it is missing or unreadable."""
    try:
        return _read(filesystem, directory).files
    except _READ_ERRORS:
        return ()


def read_objections(filesystem: FileSystem, directory: str, file_hash: bytes) -> tuple[str, ...]:
    try:
        return _read(filesystem, directory).objections.get(file_hash, ())
    except _READ_ERRORS:
        return ()


def read_reload_problems(filesystem: FileSystem, directory: str) -> tuple[str, ...]:
    try:
        return _read(filesystem, directory).reload_problems
    except _READ_ERRORS:
        return ()


def read_config_path(filesystem: FileSystem, directory: str) -> str:
    """Return the absolute path of the file with which the node last started, or "" if unknown."""
    try:
        return os.fsdecode(_read(filesystem, directory).config_path)
    except _READ_ERRORS:
        return ""


def read_written_keys(filesystem: FileSystem, directory: str) -> WrittenKeys:
    try:
        return _read(filesystem, directory).written_keys
    except _READ_ERRORS:
        return {}


def write_first_record(filesystem: FileSystem, directory: str, file: FileDigests) -> None:
    """Durably replace a stopped node's record with one that has only `file`."""
    _write(filesystem, directory, _Contents((file,), conflicts={}, awaits_first_check=True))


def read_predecessor(filesystem: FileSystem, directory: str) -> FileDigests | None:
    try:
        return _read(filesystem, directory).predecessor
    except _READ_ERRORS:
        return None


def write_predecessor(filesystem: FileSystem, directory: str, file: FileDigests) -> None:
    """Durably add `ConfigRecord.predecessor` to a stopped node's record, which must be readable.

    Its newest file becomes `ConfigRecord.restored_hash`.
    """
    contents = _read(filesystem, directory)
    newest = contents.files[-1].file_hash if contents.files else b""
    contents = msgspec.structs.replace(
        contents, predecessor=file, restored_hash=newest, restored_node=RestoredNodeCandidates()
    )
    _write(filesystem, directory, contents)


class ConfigRecord:
    """The record in one data directory. Reading blocks; writes run in `executor`, one at a time."""

    _log = Logger()

    def __init__(self, filesystem: FileSystem, executor: IoExecutor, directory: str) -> None:
        self._filesystem, self._executor, self._directory = filesystem, executor, directory
        self._path = f"{directory}/{FILE_NAME}"
        self._contents = self._submitted = _Contents(conflicts={})
        self._is_closed = False
        self.is_saving = False
        self.on_saved: Callable[[], None] = lambda: None
        """Called when `is_saving` becomes false, also after a failed write."""

    def load(self) -> None:
        """Read the record. A missing or unreadable one counts as empty."""
        try:
            self._contents = _read(self._filesystem, self._directory)
        except FileNotFoundError:
            pass
        except _READ_ERRORS as error:
            self._log_file_error("read", error)
        self._submitted = self._contents

    def close(self) -> None:
        """Submit the last write. Call before the executor is closed."""
        self._submit_if_changed()
        self._is_closed = True

    @property
    def files(self) -> tuple[FileDigests, ...]:
        """The recent versions of the file, in the order in which each was last loaded."""
        return self._contents.files

    @property
    def logged_index(self) -> int:
        """Index of the last log entry whose changes `crowd.node.definition_log` has logged."""
        return self._contents.logged_index

    @property
    def conflicts(self) -> Conflicts | None:
        """The conflicts of the last logged file; None if an older release wrote the record."""
        return self._contents.conflicts

    @property
    def predecessor(self) -> FileDigests | None:
        """The old cluster's file, from a restore or recovery until this node has logged its own."""
        return self._contents.predecessor

    @property
    def restored_hash(self) -> bytes:
        """While there is a `predecessor`, the file after which edits are meant for the new cluster."""
        return self._contents.restored_hash if self.predecessor else b""

    @property
    def restored_node(self) -> RestoredNodeCandidates:
        return self._contents.restored_node

    def set_restored_node(self, candidates: RestoredNodeCandidates) -> None:
        if candidates != self.restored_node:
            self._save(msgspec.structs.replace(self._contents, restored_node=candidates))

    @property
    def awaits_first_check(self) -> bool:
        """Whether no file on this disk, or none with its new defaults, has passed a comparison with the cluster."""
        return self._contents.awaits_first_check

    def require_first_check(self) -> None:
        """Call before a file is added, which saves this too."""
        self._contents = msgspec.structs.replace(self._contents, awaits_first_check=True)

    def on_first_check_passed(self) -> None:
        self._save(msgspec.structs.replace(self._contents, awaits_first_check=False))

    @property
    def is_new_disk(self) -> bool:
        """Whether this node started without data, and its file has not let it become ready yet."""
        return self._contents.is_new_disk

    def mark_new_disk(self) -> None:
        """Call before a file is added, which saves this too."""
        self._contents = msgspec.structs.replace(self._contents, is_new_disk=True)

    def on_new_disk_accepted(self) -> None:
        self._save(msgspec.structs.replace(self._contents, is_new_disk=False))

    def on_file_logged(self, conflicts: Conflicts) -> None:
        self._save(msgspec.structs.replace(self._contents, conflicts=conflicts, predecessor=None))

    def set_objections(self, file_hash: bytes, reasons: Sequence[object]) -> None:
        """Keep the reasons to refuse a file for `crowd check`, which has no ledger."""
        if reasons or file_hash in self._contents.objections:
            texts = {file_hash: tuple(map(str, reasons[:OBJECTIONS_MAX]))} if reasons else {}
            self._save(msgspec.structs.replace(self._contents, objections=texts))

    def set_reload_problems(self, problems: Sequence[str]) -> None:
        # A path or variable that is not UTF-8 would make the whole record unwritable.
        texts = (x.encode(errors="backslashreplace").decode() for x in problems[:OBJECTIONS_MAX])
        self._save(msgspec.structs.replace(self._contents, reload_problems=tuple(texts)))

    def set_config_path(self, path: str) -> None:
        self._save(msgspec.structs.replace(self._contents, config_path=os.fsencode(path)))

    def set_written_keys(self, keys: WrittenKeys) -> None:
        """Keep those of the last loaded file, whose hash does not cover their order."""
        self._save(msgspec.structs.replace(self._contents, written_keys=keys))

    def has_file(self, file_hash: bytes | None) -> bool:
        return any(each.file_hash == file_hash for each in self.files)

    def files_since(self, file_hash: bytes) -> tuple[FileDigests, ...]:
        """Return the file with this hash and all later ones; all files if it has been dropped."""
        hashes = [each.file_hash for each in self.files]
        return self.files[hashes.index(file_hash) :] if file_hash in hashes else self.files

    def add_newest(
        self, file: FileDigests, applied_hash: bytes | None = None, served: Container[bytes] = ()
    ) -> None:
        """Forget the oldest file if necessary, but preferably none that a member has `served` last."""
        files = [each for each in self.files if each.file_hash != file.file_hash]
        if len(files) == FILES_MAX:
            files.remove(
                min(files, key=lambda x: (x.file_hash == applied_hash, x.file_hash in served))
            )
        self._set_files([*files, file])

    def add_oldest(self, file: FileDigests) -> None:
        self._set_files([file, *self.files])

    def set_logged_index(self, index: int) -> None:
        self._save(msgspec.structs.replace(self._contents, logged_index=index))

    def _set_files(self, files: Iterable[FileDigests]) -> None:
        self._save(msgspec.structs.replace(self._contents, files=tuple(files)[-FILES_MAX:]))

    def _save(self, contents: _Contents) -> None:
        self._contents = contents
        if not self.is_saving:
            self._submit_if_changed()

    def _submit_if_changed(self) -> None:
        if self._contents != self._submitted and not self._is_closed:
            self._submitted, self.is_saving = self._contents, True
            write = partial(_write, self._filesystem, self._directory, self._contents)
            self._executor.submit(write, self._on_written)

    def _on_written(self, error: BaseException | None) -> None:
        if error is not None:
            self._log_file_error("write", error)
        self.is_saving = False
        self._submit_if_changed()
        if not (self.is_saving or self._is_closed):
            self.on_saved()

    def _log_file_error(self, verb: str, error: BaseException) -> None:
        self._log.warn(
            "cannot {verb} {path}, so an edit made while this node is stopped may be reported "
            "instead of applied: {error}",
            verb=verb, path=self._path, error=str(error),
        )  # fmt: skip
