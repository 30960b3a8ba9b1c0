"""Address statuses of several pools and worker processes are combined."""

from __future__ import annotations

import pytest

from crowd.model.errors import MalformedFrameError
from crowd.model.instance_status import (
    InstanceStatus,
    decode_statuses,
    encode_statuses,
    merge_statuses,
)


def test_merged_status_has_the_worst_state_with_its_error_and_the_sums():
    reports = (
        InstanceStatus("a:1", "up", 2, 1),
        InstanceStatus("b:1", "unused", 0, 1, "refused"),
        InstanceStatus("a:1", "down", 1, 3, "timed out"),
        InstanceStatus("a:1", "recovering", 4, 0),
    )
    assert merge_statuses(decode_statuses(encode_statuses(reports))) == (
        InstanceStatus("a:1", "down", 7, 4, "timed out"),
        reports[1],
    )


@pytest.mark.parametrize("data", [b"", b"[1]", b'[{"address": "a", "state": "new"}]'])
def test_invalid_report_of_a_worker_is_a_malformed_frame(data):
    with pytest.raises(MalformedFrameError):
        decode_statuses(data)
