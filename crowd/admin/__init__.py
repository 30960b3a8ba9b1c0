"""The admin HTTP API: status, inspection, and the changes that operators propose to the log."""

from typing import Final

REQUEST_BYTES_MAX: Final = 16 * 1024
"""Maximum request body. The largest valid ones hold consumer definitions, or 1,024 numbers."""
