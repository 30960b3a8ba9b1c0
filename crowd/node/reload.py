"""Configuration reload on SIGHUP.

Changes that are possible at run time are applied, and those that need a restart are logged. An
invalid or truncated file changes no option. Credentials are reloaded regardless, also without a file.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from twisted.internet.defer import Deferred, DeferredLock, maybeDeferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger

from crowd.config.codec import decode_upstream
from crowd.config.configuration import CATCH_ALL_PATH
from crowd.config.loader import ROUTES_PART, load_with_defaults_and_warnings
from crowd.credentials.files import credential_files
from crowd.model.errors import ConfigurationError, UpgradeRequiredError
from crowd.model.warning import WarningKind
from crowd.node.api_warnings import listed_apis, replaced_api_warnings
from crowd.node.auth_warnings import lost_auth_warnings, required_auth
from crowd.node.bypassed_consumers import bypass_warnings
from crowd.node.config_edits import record_entry
from crowd.node.credential_warnings import unusable_credentials
from crowd.node.discarding_edits import discarding_edit_warnings
from crowd.node.file_warnings import startup_warnings
from crowd.node.key_scope_warnings import key_scopes, moved_key_warnings, scope_change_warnings
from crowd.node.key_warnings import key_change_warnings
from crowd.node.opened_methods import exemption_warnings, opened_method_warnings
from crowd.node.reload_result import (
    BYPASSING_CONSUMER,
    CHANGING_KEYS,
    CHANGING_SELECTOR,
    DELIVERING_TWICE,
    DISCARDING,
    DIVERTING_ROUTE,
    DROPPING_PRODUCER,
    KEEPING_CREDENTIAL,
    KEEPING_REVOKED_ACCESS,
    LACKING_CREDENTIAL,
    NEEDING_RESTART,
    NEEDS_EVERY_MEMBER,
    NOT_COMMITTED,
    NOT_IN_FORCE,
    OTHERS_REFUSING,
    RAISING_FORMAT,
    RECREATING_CONSUMER,
    REFUSING_MESSAGES,
    REJECTED,
    RELOADED,
    REMOVING_AUTH,
    REPLACING_API,
    ROLLING_BACK,
    STILL_REFUSED,
    STILL_WITHHELD,
    USING_SHORT_SECRET,
    WITH_DETAILS,
    WITH_REASONS,
    WITHOUT_CONSUMER,
    send_reload_result,
)
from crowd.node.restart_settings import (
    RESTART_ONLY_SECTIONS,
    changed_keys_needing_restart,
    data_dir_warnings,
    require_no_unguarded_interval,
)
from crowd.node.short_secrets import short_secret_warnings
from crowd.node.truncated_files import removed_marker_warnings, require_complete_file
from crowd.node.unset_variables import new_default_warnings, require_no_changing_default
from crowd.node.value_warnings import changed_value_warnings
from crowd.producers.shared_keys import inherit_kept_keys, kept_keys

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
    from pathlib import Path

    from crowd.config.configuration import Configuration
    from crowd.config.loader import CheckedConfiguration
    from crowd.config.outline import WrittenKeys
    from crowd.model.warning import ConfigWarning
    from crowd.node.config_record import FileDigests

_COMMIT_POLL_S: Final = 0.05
_COMMIT_POLLS_MAX: Final = 60
"""Three seconds outlast an election. Without a quorum, the reload still ends."""

_RESULT_BY_KIND: Final = {
    WarningKind.ROUTE_WITHOUT_CONSUMER: WITHOUT_CONSUMER,
    WarningKind.ROUTE_REFUSED: NOT_IN_FORCE + REFUSING_MESSAGES,
    WarningKind.ROUTE_REFUSED_ELSEWHERE: OTHERS_REFUSING,
    WarningKind.ACCESS_CLOSED: REFUSING_MESSAGES,
    WarningKind.ACCESS_OUTDATED: KEEPING_REVOKED_ACCESS,
    WarningKind.UNDEFINED_PRODUCER: BYPASSING_CONSUMER,
    WarningKind.PRODUCER_WITHOUT_CONSUMER: DROPPING_PRODUCER,
    WarningKind.DUPLICATE: DELIVERING_TWICE,
    WarningKind.ROUTE_DIVERTED: DIVERTING_ROUTE,
    WarningKind.LOST_VARIABLE: NOT_IN_FORCE,
    WarningKind.CONSUMER_OVERRIDDEN: NOT_IN_FORCE,
    WarningKind.CONSUMER_REMOVED: NOT_IN_FORCE,
    WarningKind.CONSUMER_RECREATED: RECREATING_CONSUMER,
    WarningKind.LIMITS_OVERRIDDEN: NOT_IN_FORCE,
}


class _SlowWarnings(NamedTuple):
    """The warnings about a file that are found outside the reactor thread."""

    bypasses: list[str]
    selectors: list[str]
    opened: list[str]
    credentials: list[str]
    short_secrets: list[str]
    defaults: list[str]
    moved_keys: list[str]


class EarlySighup:
    """The handler until `ConfigReloader.start`. The file may change after startup has read it."""

    is_received = False

    def __call__(self, *_: object) -> None:
        self.is_received = True


@dataclass(eq=False)
class ConfigReloader:
    """Reloads the configuration file on SIGHUP. Runs in the reactor thread."""

    _log = Logger()

    reactor: Any
    path: Path | None
    """Must be absolute, because a daemon changes its working directory. None if there is no file."""
    loaded: CheckedConfiguration
    """The configuration in use."""
    apply: Callable[[Configuration], Awaitable[None]]
    """Applies a configuration whose restart-only sections are unchanged. If it raises
    ConfigurationError, it must have changed nothing."""
    reload_files: Callable[[], bool] = lambda: True
    """Reloads the files that the configuration refers to, whether or not it changed. Returns False
    if a credential stays in use because its file is invalid."""
    run_in_thread: Callable[..., Deferred[Any]] = maybeDeferred
    """Runs slow work, such as parsing a thousand routes."""
    is_committed: Callable[[], bool] = lambda: True
    """Whether the Raft log has the configuration in use."""
    cluster_warnings: Callable[[], Iterable[ConfigWarning]] = tuple
    """Compares the committed file with the cluster's definitions."""
    load: Callable[[Path], CheckedConfiguration] = load_with_defaults_and_warnings
    """Loads the file as at startup, with the node's command-line flags."""
    prevents_downgrade: Callable[[Configuration], bool] = lambda _: False
    """Whether applying a configuration would raise the log format beyond the previous release's."""
    is_refused: Callable[[], bool] = lambda: False
    """Whether the configuration in use is withheld for a reason that always fails a reload."""
    recorded_files: Callable[[], tuple[FileDigests, ...]] = tuple
    record_keys: Callable[[WrittenKeys], None] = lambda _: None
    """Keeps the keys of an accepted file for the next start."""
    record_problems: Callable[[Sequence[str]], None] = lambda _: None
    """Keeps the reasons for a rejection, or else the warnings, which `crowd reload` prints."""
    is_record_saved: Callable[[], bool] = lambda: True
    rebuild_routes: Callable[[Configuration], Awaitable[None]] = lambda _: succeed(None)
    """Makes the routes of the configuration in use reread their secrets, as `apply` also does."""
    member_refusals: Callable[[Configuration], Iterable[ConfigWarning]] = lambda _: ()
    """Warns of the 503s that the committed file causes on the members which have the given one."""
    rollbacks: Callable[[Configuration], Iterable[str]] = lambda _: ()
    """Warns of the earlier tables that a file returns to, before it is applied."""
    skipped_messages: Callable[[Configuration], Iterable[str]] = lambda _: ()
    """Warns of the messages that a file's new consumers skip, before it is applied."""
    allow_bootstrap: Callable[..., None] = lambda **_: None
    """Applies ``node.initial_state``, the only key of its section that needs no restart."""
    reload_consumer_files: Callable[[], None] = lambda: None
    """Rereads the consumers' secrets. That comes last, because a new one may be for an edited ``url``."""

    def __post_init__(self) -> None:
        self._reload_lock = DeferredLock()
        self._is_scheduled = False
        self.failure: type[ConfigurationError] | None = None
        """The type of error that the last reload logged, or None if it succeeded."""
        self.keeps_credential = False
        """Whether the last reload found an invalid token, certificate or secret."""
        self._file = self.loaded.configuration
        """The file as last accepted, including the sections that apply only after a restart."""
        self._pending_key_changes: list[str] = []
        self._details: list[str] = []
        """The warnings that the current reload has logged about the edit."""

    def file_warnings(self, members: Collection[str]) -> list[str]:
        """Describe what the file would change at the next start. `members` are the cluster's."""
        warnings = []
        if keys := list(changed_keys_needing_restart(self.loaded.configuration, self._file)):
            warnings.append(f"restart this node to apply the change of {', '.join(keys)}")
        warnings += data_dir_warnings(self.loaded.configuration, self._file)
        warnings += self._pending_key_changes
        cluster = self._file.cluster
        if len(members) > 1 and (cluster is None or len(cluster.peers) == 1):
            warnings.append(
                "this node's file lists no other member, so the node would start a second cluster "
                "if it lost its data; give it a file that lists every member, and restart it"
            )
        return warnings

    def start(self) -> None:
        """Install the SIGHUP handler. Call from the main thread, even before the reactor runs."""
        previous = signal.signal(signal.SIGHUP, self._on_sighup)
        if isinstance(previous, EarlySighup) and previous.is_received:
            self._on_sighup()

    def stop(self) -> None:
        """Ignore SIGHUP, whose default action would kill the process while it drains."""
        signal.signal(signal.SIGHUP, signal.SIG_IGN)

    def _on_sighup(self, *_: object) -> None:
        # A signal can interrupt the reactor anywhere, so only schedule a call, as Twisted's own
        # handlers do. Repeated signals are coalesced.
        if not self._is_scheduled:
            self._is_scheduled = True
            self.reactor.callFromThread(self.reload)

    def reload(self) -> Deferred[None]:
        """Reload the file and apply the changes that need no restart. Reloads are serialized."""
        self._is_scheduled = False
        return self._reload_lock.run(lambda: Deferred.fromCoroutine(self._reload_and_report()))

    async def _reload_and_report(self) -> None:
        result = REJECTED  # also after an unexpected exception
        try:
            result = await self._reload()
        finally:
            self.reload_consumer_files()
            # A later signal may be the command's, and its file may have another result.
            if not (self._is_scheduled or self._reload_lock.waiting):
                send_reload_result(result)

    async def _reload(self) -> bytes:
        """Return the result for `crowd reload`."""
        self.keeps_credential = not self.reload_files()
        result = RELOADED + KEEPING_CREDENTIAL if self.keeps_credential else RELOADED
        if self.path is None:
            self._log.info("certificates and token reloaded; this node has no configuration file")
            return result
        old = self.loaded.configuration
        try:
            checked, found = await self.run_in_thread(self._load_and_compare, self.path)
            require_essential_parts(self.path, self.loaded, checked)
            require_complete_file(checked, self.loaded.outline.keys, self.recorded_files())
            read = checked.configuration
            require_no_changing_default(read, self.recorded_files())
            lost_auth = [*lost_auth_warnings(required_auth(old), read), *found.opened]
            require_no_unguarded_interval(old, read, lost_auth)
            effective = msgspec.structs.replace(
                read, **{section: getattr(old, section) for section in RESTART_ONLY_SECTIONS}
            )
            effective = inherit_kept_keys(old, effective)
            raises_format = self.prevents_downgrade(effective)
            rollbacks, skipped = [*self.rollbacks(effective)], [*self.skipped_messages(effective)]
            is_edited = (read.file_hash, read.has_end_marker) != (old.file_hash, old.has_end_marker)
            is_edited |= read.variables != old.variables  # even with the same values
            # Secrets are in separate files, which can change while the configuration does not.
            if is_edited or _routes_have_secrets(read):
                await self.apply(effective)
        except ConfigurationError as error:
            return await self._reject(error)
        self._file, self._details = read, []
        self.allow_bootstrap(is_allowed=read.node.may_bootstrap)
        for warning in removed_marker_warnings(self.loaded.outline.keys, read):
            self._warn(warning)
        self.record_keys(checked.outline.keys)
        self.loaded, self.failure = checked._replace(configuration=effective), None
        for warning in startup_warnings(checked):
            self._log.warn("configuration warning: {warning}", warning=warning)
        replaced_apis = list(replaced_api_warnings(listed_apis(old), read))
        # `crowd.node.definition_log` logs these when the table applies.
        discards = list(discarding_edit_warnings(old.consumers, read.consumers))
        for warning in (
            *lost_auth,
            *found.bypasses,
            *found.selectors,
            *replaced_apis,
            *rollbacks,
            *skipped,
            *found.credentials,
            *found.short_secrets,
            *found.defaults,
        ):
            self._warn(warning)
        self._log_changes(old, read)
        result += RAISING_FORMAT if raises_format else b""
        if self._warn_of_key_changes(old, effective, found.moved_keys):
            result += CHANGING_KEYS
        if any(changed_keys_needing_restart(old, read)):
            result += NEEDING_RESTART
        warned = {
            BYPASSING_CONSUMER: found.bypasses,
            CHANGING_SELECTOR: found.selectors,
            REPLACING_API: replaced_apis,
            DISCARDING: discards,
            ROLLING_BACK: rollbacks,
            LACKING_CREDENTIAL: found.credentials,
            USING_SHORT_SECRET: found.short_secrets,
        }
        result += b"".join(part for part, warnings in warned.items() if warnings)
        result += await self._report_effect_on_cluster(old)
        result += REMOVING_AUTH if lost_auth else b""
        self.record_problems(self._details)
        has_details = self._details and await self._wait_until(self.is_record_saved)
        return result + WITH_DETAILS if has_details else result

    def _warn(self, warning: str) -> None:
        self._log.warn("configuration reloaded: {warning}", warning=warning)
        self._details.append(warning)

    async def _reject(self, error: ConfigurationError) -> bytes:
        self.failure = type(error)
        if _routes_have_secrets(self.loaded.configuration):  # one may have been revoked
            await self.rebuild_routes(self.loaded.configuration)
        for problem in error.problems:
            self._log.error("configuration reload failed: {problem}", problem=problem)
        if error.needs_environment:
            self._log.error("a node reads its environment at startup; restart it to change that")
        if isinstance(error, UpgradeRequiredError):
            return NEEDS_EVERY_MEMBER
        self.record_problems(error.problems)
        return WITH_REASONS if await self._wait_until(self.is_record_saved) else REJECTED

    async def _wait_until(self, condition: Callable[[], bool]) -> bool:
        for _ in range(_COMMIT_POLLS_MAX):
            if condition():
                return True
            await deferLater(self.reactor, _COMMIT_POLL_S)
        return False

    async def _report_effect_on_cluster(self, old: Configuration) -> bytes:
        """Log where the cluster falls short of the file, and return those warnings of the result."""
        if not await self._wait_until(self.is_committed):
            if withheld := [
                x for x in self.cluster_warnings() if x.kind == WarningKind.FILE_WITHHELD
            ]:
                self._warn(withheld[0].one_line_text)
                return STILL_REFUSED if self.is_refused() else STILL_WITHHELD
            self._log.warn("configuration reloaded, but the cluster has not committed it yet")
            return NOT_COMMITTED
        warnings = [each for each in self.cluster_warnings() if each.kind in _RESULT_BY_KIND]
        warnings += self.member_refusals(old)
        for each in warnings:
            self._warn(each.one_line_text)
        return b"".join(sorted({_RESULT_BY_KIND[each.kind] for each in warnings}))

    def _load_and_compare(self, path: Path) -> tuple[CheckedConfiguration, _SlowWarnings]:
        """Return the file and its warnings. Runs in a thread."""
        checked, previous = self.load(path), record_entry(self.loaded.configuration)
        edit = previous, checked.configuration
        opened = list(opened_method_warnings(previous.open_methods, checked.configuration))
        opened += exemption_warnings(*edit)
        return checked, _SlowWarnings(
            bypasses=list(bypass_warnings(*edit)),
            selectors=list(changed_value_warnings(*edit)),
            opened=opened,
            credentials=unusable_credentials(checked.configuration),
            short_secrets=list(short_secret_warnings(checked.configuration)),
            defaults=list(new_default_warnings(*edit)),
            moved_keys=list(moved_key_warnings(*edit)),
        )

    def _warn_of_key_changes(
        self, old: Configuration, effective: Configuration, moved: Iterable[str]
    ) -> bool:
        """Log the changes of idempotency keys, and return whether there are any."""
        self._pending_key_changes = list(
            key_change_warnings(kept_keys(effective), self._file, "after the next restart")
        )
        applied = key_change_warnings(kept_keys(old), effective, "from now on")
        rescoped = scope_change_warnings(key_scopes(old), effective, "from now on")
        warnings = [*applied, *rescoped, *moved, *self._pending_key_changes]
        for warning in warnings:
            self._warn(warning)
        return bool(warnings)

    def _log_changes(self, old: Configuration, read: Configuration) -> None:
        needs_restart = list(changed_keys_needing_restart(old, read))
        for key in needs_restart:
            self._warn(f"{key} changed, but takes effect only after a restart")
        for warning in data_dir_warnings(old, read):
            self._warn(warning)
        nothing = "nothing else changed" if needs_restart else "no change"
        self._log.info(
            "configuration reloaded: {words}",
            words="; ".join(describe_changes(old, read)) or nothing,
        )


def _routes_have_secrets(configuration: Configuration) -> bool:
    routes = (*configuration.routes, *configuration.pass_through)
    return any(x.signature or x.handshake or x.jwt for x in configuration.policies) or any(
        credential_files(decode_upstream(each)) for each in routes if each.upstream is not None
    )


def require_essential_parts(
    path: Path, old: CheckedConfiguration, new: CheckedConfiguration
) -> None:
    """Raise ConfigurationError if the file seems truncated.

    Even an empty file is valid, but its default route would store every request, including logins.
    """
    for part in old.essential_parts:
        if part not in new.essential_parts:
            remedy = "restart the node; its data must be that of the same cluster and node"
            if ROUTES_PART in old.essential_parts and ROUTES_PART not in new.essential_parts:
                remedy = f'add a [[route]] with path = "{CATCH_ALL_PATH}"'
            problem = (
                f"{path}: found no {part}, so the file may be truncated; expected the complete file. "
                f"Nothing was changed. If the removal is intended, {remedy}"
            )
            raise ConfigurationError((problem,))


def describe_changes(old: Configuration, new: Configuration) -> Iterator[str]:
    """Yield a description of each change to routes, policies, consumers and limits."""
    old_policies, new_policies = ({each.path: each for each in one.policies} for one in (old, new))
    old_routes, new_routes = (
        {each.path: each for each in (*one.routes, *one.pass_through)} for one in (old, new)
    )
    kept = old_routes.keys() & new_routes.keys()
    old_stored, new_stored = ({each.path for each in one.routes} for one in (old, new))
    for path in sorted(kept & (old_stored ^ new_stored)):
        yield f"route {path} {'stores requests' if path in new_stored else 'passes requests through'} from now on"
    for path in old_policies | new_policies:
        if path in kept and new_policies.get(path) != old_policies.get(path):
            yield f"policy of route {path} changed"
    if old.idempotency != new.idempotency:
        yield "limits.idempotency_window or limits.idempotency_keys changed"
    old_consumers, new_consumers = (
        {each.name: each for each in one.consumers} for one in (old, new)
    )
    parts: list[tuple[str, dict[str, Any], dict[str, Any]]]
    parts = [("route", old_routes, new_routes), ("consumer", old_consumers, new_consumers)]
    for kind, before, after in parts:
        for name, each in after.items():
            if name not in before:
                yield f"{kind} {name} added"
            elif before[name] != each:
                yield f"{kind} {name} changed"
                old_from = getattr(before[name], "from_", "now")
                if getattr(each, "from_", "now") not in {"now", old_from}:
                    yield (
                        "`from` applies only to new consumers; "
                        f"use `crowd replay {name}` to deliver earlier messages"
                    )
        for name in sorted(before.keys() - after.keys()):
            if kind == "route":
                yield f"route {name} removed from this node"
            else:
                yield f"consumer {name} is no longer in the file, but remains until you run `crowd consumer remove`"
