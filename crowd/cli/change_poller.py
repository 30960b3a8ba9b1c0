"""Polling and result output for commands that wait for a cluster change to take effect."""

from __future__ import annotations

import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.cli.admin_client import (
    POLL_INTERVAL_S,
    AdminClientError,
    AdminEndpoint,
    AdminResponseError,
)
from crowd.cli.terminal import print_error, print_line

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_UNKNOWN_RESULT: Final = "check whether the change took effect"


@contextmanager
def awaiting_result(advice: str = _UNKNOWN_RESULT) -> Iterator[None]:
    """Say that a requested change may take effect, although a lost connection or Ctrl-C ends the wait."""
    try:
        yield
    except AdminResponseError:
        raise
    except AdminClientError as error:
        raise AdminClientError(f"{error}; {advice}") from error
    except KeyboardInterrupt:
        print_error(f"interrupted; {advice}")
        raise


class ClusterChangePoller(msgspec.Struct, frozen=True):
    """Waits for a change that a command requested to take effect, and prints the result."""

    timeout_s: float
    as_json: bool = False

    def poll(self, interval_s: float = POLL_INTERVAL_S) -> Iterator[None]:
        """Yield once per polling interval until the timeout, and at least once."""
        deadline_s = time.monotonic() + self.timeout_s
        yield
        while time.monotonic() < deadline_s:
            time.sleep(interval_s)
            yield

    def wait_until(
        self,
        endpoint: AdminEndpoint,
        is_applied: Callable[[], bool],
        hint: str = "the cluster has a leader",
    ) -> None:
        """Poll `is_applied`; on timeout, raise AdminClientError with `hint` as the advice."""
        with awaiting_result():
            if any(is_applied() for _ in self.poll()):
                return
        raise self.timeout_error(endpoint, hint)

    def timeout_error(self, endpoint: AdminEndpoint, hint: str) -> AdminClientError:
        return AdminClientError(
            f"timed out after {self.timeout_s:g} s: {endpoint.admin} accepted the request "
            f"but has not applied it yet; check that {hint}"
        )

    def print_progress(self, text: str) -> None:
        """Print a progress message: to standard output, or with `--json` to standard error."""
        (print_error if self.as_json else print_line)(text)

    def print_result(self, text: str, json_action: str, **json_fields: object) -> None:
        """Print `text`, or with `--json` the `json_fields` and `json_action` as ``change``."""
        if self.as_json:
            text = msgspec.json.encode({"change": json_action, **json_fields}).decode()
        print_line(text)
