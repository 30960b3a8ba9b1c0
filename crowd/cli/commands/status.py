"""`crowd status`: show the state of each node, the consumers' backlogs and the active alerts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.cli.admin_client import JsonObject, endpoints_from_options
from crowd.cli.cluster_status import endpoint_of, fetch_cluster_status, most_up_to_date_node
from crowd.cli.formatting import format_time, last_failure, mask_last_error
from crowd.cli.output import CommandOutput, print_output
from crowd.cli.terminal import ExitStatus, SeverityColor, colorize
from crowd.delivery.scheduling.outcome import DETAILS_WITHHELD
from crowd.model.printable import escape_unprintable
from crowd.model.redirect_location import NO_LOCATION
from crowd.model.units import format_count

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

    from crowd.cli.arguments import CommandParser


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Show the cluster's leader, each node's readiness, consumer backlogs and active alerts.",
        "crowd status --watch",
        "crowd status --admin https://ops.example.com --json",
    )
    command.add_output_options()
    command.add_connection_options(multiple_urls=True)
    command.add_argument(
        "--at",
        type=int,
        metavar="INDEX",
        help="show each node's state checksum at this log index, if the checksum is still available",
    )
    command.set_defaults(run=run_status)


def run_status(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)

    def fetch() -> CommandOutput:
        status = fetch_cluster_status(endpoints, state_hash_at_index=options.at)
        if not options.json and any("error" not in node for node in status["nodes"]):
            reporter = most_up_to_date_node(status)
            endpoint = endpoint_of(reporter, endpoints)
            for consumer in reporter.get("consumers", []):
                mask_last_error(consumer, [endpoint])
        has_failed = status["leader"] is None or "split" in status or "duplicates" in status
        return CommandOutput(status, format_status(status), int(has_failed))

    return print_output(options, fetch)


def format_status(status: JsonObject) -> list[str]:
    reporter = None  # the node whose view of members and consumers is shown
    if all("error" in node for node in status["nodes"]):
        lines = [colorize("leader unknown: no node is reachable", SeverityColor.BAD)]
    else:
        leader = status["leader"] or colorize("none", SeverityColor.BAD)
        lines = [f"leader {leader}, term {status['term']}"]
        reporter = most_up_to_date_node(status)["name"]
    for node in status["nodes"]:
        if "error" in node:
            lines.append(f"{node['admin']}: {colorize(node['error'], SeverityColor.BAD)}")
            continue
        digest = node["digest"]
        digest_text = f"{digest['sha256'][:16]} at {digest['index']}" if digest else "none yet"
        lines.append(
            f"{node['name']}: {_format_role(node)}, {format_readiness(node)}, commit {node['commit']}, "
            f"applied {node['applied']}, digest {digest_text}"
        )
        lines += [
            f"  {colorize('warning', SeverityColor.WARNING)}: {each}"
            for each in node.get("file_warnings", ())
        ]
        lines += _format_corruption(node) + _format_addresses(
            node.get("upstream_addresses"), "  upstream "
        )
        if node["name"] == reporter:
            lines += _format_members(node) + format_revisions(node) + format_idempotency_stats(node)
            for consumer in node.get("consumers", []):
                parts = [
                    f"{key.replace('_', ' ')} {consumer[key]}"
                    for key in ("backlog", "in_flight", "watermark")
                    if key in consumer
                ]
                if replaying := consumer.get("replaying"):
                    parts.append(f"replayed dead letters {replaying}")
                if parked := consumer.get("letters", {}).get("parked"):
                    parts.append(f"parked {parked}")
                parts += _format_backlog_cause(consumer) + _format_all_filtered(consumer)
                lines.append(f"  consumer {consumer.get('name')}: {', '.join(parts)}")
                lines += format_redirects(consumer, "    ")
                lines += _format_addresses(
                    (consumer.get("delivery") or {}).get("addresses"), "    "
                )
    others = status.get("others", [])
    reported = [node["said"] for node in others if node["said"]]
    return [
        *lines,
        *(line for node in others for line in _format_peer_and_upstreams(node)),
        *_format_versions([*status["nodes"], *reported]),
        *(line for alert in status.get("alerts", []) for line in _format_alert(alert)),
    ]


def _format_role(node: JsonObject) -> str:
    role: str = node["role"]
    return "not in a cluster yet" if role == "unborn" else role


def format_readiness(node: JsonObject) -> str:
    if node.get("ready"):
        return colorize("ready", SeverityColor.GOOD)
    return colorize("not ready", SeverityColor.BAD)


def _format_backlog_cause(consumer: JsonObject) -> list[str]:
    """Format why a consumer's backlog grows: it is paused or suspended, or its last attempt failed."""
    if consumer.get("paused"):
        return [colorize("paused", SeverityColor.WARNING)]
    delivery = consumer.get("delivery") or {}
    if problem := last_failure(consumer):
        problem = delivery.get("last_error") or problem  # it requires the admin token
        return [colorize(f"the last attempt failed: {problem}", SeverityColor.BAD)]
    suspension = consumer.get("backlog") and delivery.get("held")
    return [colorize(suspension, SeverityColor.WARNING)] if suspension else []


def _format_all_filtered(consumer: JsonObject) -> list[str]:
    streak = consumer.get("all_filtered")
    if not streak:
        return []
    text = f"its filter has excluded all {streak['messages']:,} messages since {format_time(streak['since_us'])}"
    return [colorize(f"{text} (`crowd why ID` names the condition)", SeverityColor.WARNING)]


def format_redirects(consumer: JsonObject, prefix: str) -> list[str]:
    """Format the locations to which a consumer's dead and unconfirmed messages were redirected."""
    redirects = consumer.get("redirects") or {"count": 0, "locations": []}
    lines = []
    for each in redirects["locations"]:
        parts = [f"{each[state]:,} {state}" for state in ("unconfirmed", "dead") if each[state]]
        parts.append(f"since {format_time(each['since_us'])}")
        parts += [colorize("new", SeverityColor.WARNING)] if each["new"] else []
        location = escape_unprintable(each["location"])
        hint = " (a response without a location)" if location == NO_LOCATION else ""
        lines.append(f"{prefix}redirected to {location}{hint}: {', '.join(parts)}")
    if more := redirects["count"] - len(lines):
        hint = "`crowd dlq list --state unconfirmed` and `crowd dlq list` show all"
        count = format_count(more, "other location" if lines else "location")
        lines.append(
            f"{prefix}redirected to {count}; {hint if lines else 'the admin token is needed to show any'}"
        )
    return lines


def _format_addresses(addresses: Sequence[JsonObject] | None, prefix: str) -> list[str]:
    """Format the health of a service's addresses; empty for a single address that is not down."""
    used = [each for each in addresses or () if each["state"] != "unused"]
    if len(used) == 1 and used[0]["state"] != "down":
        return []
    colors = {"up": SeverityColor.GOOD, "down": SeverityColor.BAD}
    return [
        f"{prefix}{each['address']}: {colorize(each['state'], colors.get(each['state'], SeverityColor.WARNING))}"
        f"{each['last_error'] and ' (' + each['last_error'] + ')'}, in flight {each['in_flight']}, failures {each['failures']}"
        for each in used
    ]


def _format_peer_and_upstreams(node: JsonObject) -> list[str]:
    addresses = (node["said"] or {}).get("upstream_addresses") if node["connected"] else None
    return [_format_node_known_only_via_peers(node), *_format_addresses(addresses, "  upstream ")]


def _format_node_known_only_via_peers(node: JsonObject) -> str:
    reported = node["said"]
    if not node["connected"]:
        return f"{node['name']}: {colorize('unreachable', SeverityColor.BAD)}"
    if reported is None:
        return (
            f"{node['name']}: connected, but not reporting its status (busy, or an older version)"
        )
    return f"{node['name']}: {_format_role(reported)}, {format_readiness(reported)}, applied {reported['applied_index']}"


def _format_alert(alert: JsonObject) -> list[str]:
    title = colorize(
        alert["title"], SeverityColor.BAD if alert["urgent"] else SeverityColor.WARNING
    )
    command_lines = [f"          {alert['command']}"] if alert["command"] else []
    # Alerts are public, so they refer to this command for an error's text. The consumer's line has it.
    cause = alert["why"].replace(f"; {DETAILS_WITHHELD}", "").replace(f": {DETAILS_WITHHELD}", "")
    return ["", title, f"  cause:  {cause}", f"  action: {alert['do']}", *command_lines]


def _format_versions(nodes: Sequence[JsonObject]) -> list[str]:
    """Format the nodes' versions, and the log format as long as it allows a downgrade.

    Release 0.1 reports no version. If all nodes run it, the result is empty.
    """
    reachable = [node for node in nodes if "error" not in node]
    formats = [node["format"] for node in reachable if "format" in node]
    if not formats:
        return []
    versions = ", ".join(f"{node['name']} {node.get('version', 'older')}" for node in reachable)
    # Each node reports a downgrade from its own version. At equal log formats, the newest version
    # is the one that may still be downgraded.
    newest = max(formats, key=lambda state: (state["log"], state["can_go_back"]))
    downgrade = (
        f"; log format {newest['log']}, a downgrade is possible" if newest["can_go_back"] else ""
    )
    wait_reasons = sorted({state["waiting"] for state in formats} - {""})
    return [
        f"versions: {versions}{downgrade}",
        *(f"  format upgrade pending: {reason}" for reason in wait_reasons),
    ]


def _format_members(node: JsonObject) -> list[str]:
    """Format the members that `node` reports; empty before the cluster's bootstrap."""
    parts = [
        f"{name} ({'voter' if member['votes'] else 'learner'})"
        for name, member in node.get("members", {}).items()
    ]
    return [f"  members: {', '.join(parts)}"] if parts else []


def format_revisions(node: JsonObject) -> list[str]:
    """Format the configuration revision in force and each member's; empty below log format 5."""
    found = node.get("configuration")
    if not found:
        return []
    members = ", ".join(_format_member_file(name, found) for name in found["members"])
    origin = f"from {found['proposed_by']} at {format_time(found['proposed_us'])}"
    return [f"  configuration: revision {found['revision']} in force, {origin}; files: {members}"]


def _format_member_file(name: str, revisions: JsonObject) -> str:
    number = revisions["members"][name]
    text = f"{name} {number or 'unknown'}"
    if name in revisions.get("withheld", ()):  # up to 0.5.0, a node does not report that
        return colorize(f"{text} (now runs a withheld file)", SeverityColor.WARNING)
    return text if number == revisions["revision"] else colorize(text, SeverityColor.WARNING)


def format_idempotency_stats(node: JsonObject) -> list[str]:
    """Format the idempotency key counts; empty if no key is stored or was evicted."""
    keys = node.get("idempotency", {})
    if not keys.get("held") and not keys.get("evicted"):
        return []
    parts = f"{keys['held']:,} of {keys['count_max']:,} stored, {keys['replays']:,} duplicates"
    early = f", {keys['evicted']:,} evicted early" if keys["evicted"] else ""
    lines = [f"  idempotency keys: {parts}, {keys['mismatches']} mismatches{early}"]
    for route, count in sorted(keys.get("different_bodies", {}).items()):
        text = f"{format_count(count, 'duplicate')} had a different body; check that `idempotency` selects the event's ID"
        lines.append(f"    route {route}: {colorize(text, SeverityColor.WARNING)}")
    for route, count in sorted(keys.get("uncompared_bodies", {}).items()):
        lines.append(
            f"    route {route}: {format_count(count, 'duplicate')} could not be compared with the original"
        )
    return lines


def _format_corruption(node: JsonObject) -> list[str]:
    lines = list(node.get("damaged_checkpoints", []))
    if entries := node.get("damaged_entries"):
        lines.insert(0, f"{entries:,} log entries, not yet repaired from peers")
    if missing := node.get("lacking_letters"):
        lines.append(f"{format_count(missing, 'dead letter')} missing, requested from peers")
    return [f"  {colorize('corrupt', SeverityColor.BAD)}: {line}" for line in lines]
