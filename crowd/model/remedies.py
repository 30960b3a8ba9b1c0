"""Advice that the log, the alerts and the command line must give in the same words."""

from __future__ import annotations

from typing import Final

SPLIT_CLUSTER_REMEDY: Final = (
    "Delete no data yet: each side may hold acknowledged messages that the other lacks. If all nodes "
    "started empty by mistake, correct node.data_dir or their volumes. Otherwise keep the "
    "restored or recovered cluster (one of them, if there are several), or else the one with more "
    "members. Take the other side out of "
    "the load balancer, and drain it: leave it running until `crowd status --admin URL` shows no "
    "backlog and `crowd dlq list --admin URL` no dead letters there. If it has no leader, it needs "
    "`crowd recover` first. Only then move its data aside, and start it with a file that lists "
    "every member. Of several restored or recovered clusters, one that waits for members admits "
    'none until the others are stopped. See "A node belongs to another cluster" in docs/operate/troubleshooting.md'
)
"""A node cannot know which side is the right one: after a restore, it may be the smaller."""

DUPLICATE_MEMBER_REMEDY: Final = (
    "Stop the copy that is not at the address that `crowd member list` shows, and keep its data until "
    "`crowd status` reports no problem. Check that no two machines use the same --node"
)
