"""`crowd format`: upgrade the log to the newest format, which rules out a downgrade."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.tools.admin_client import (
    LOOK_EVERY_S,
    NotChangedError,
    best_port,
    send,
    token_of,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.tools.admin_client import AdminPort
    from crowd.tools.change_wait import ChangeWait


def raise_format(ports: Sequence[AdminPort], wait: ChangeWait) -> None:
    """Request the newest format and wait until the log uses it.

    Raises NotChangedError, CrowdError if no node is reachable, or DirectoryError if the token
    cannot be read.
    """
    port = best_port(ports)
    version = send(port, "POST", "/api/format", token=token_of(port))["format"]
    until_s = wait.seconds() + wait.wait_s
    while send(port, "GET", "/api/status")["format"]["log"] < version:
        if wait.seconds() >= until_s:
            raise NotChangedError(
                f"asked {port.admin}, and not done within {wait.wait_s:g} s; expected a leader, and all "
                "members connected"
            )
        wait.sleep(LOOK_EVERY_S)
    text = f"the log has format {version}; the version before cannot come back"
    wait.done(text, "raise", format=version)
