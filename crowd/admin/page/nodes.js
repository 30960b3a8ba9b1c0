// The table of nodes, built from each node's own report, and this node's Raft and storage details.

import {el, tableHead} from "./dom.js";
import {formatDuration, formatNumber, formatSize} from "./format.js";
import {badge} from "./states.js";

/** Reports are refreshed every second, so one older than this means that the node is not responding. */
const STALE_S = 5;

/** Reports are taken at slightly different times, so a smaller lag is noise. */
const LAG_MIN_ENTRIES = 1000;

/** Return a node's [severity, role or state, detail]. */
function nodeState({connected, leads, votes, said: report, age_s: ageS, away_s: awayS}, {leader, nodes}) {
  if (!connected) return ["critical", "Unreachable", awayS !== null && `for ${formatDuration(awayS)}`];
  if (!leader) {
    const voters = nodes.filter((each) => each.votes);
    const isQuorumLost = voters.length > 0 && 2 * voters.filter((each) => each.connected).length <= voters.length;
    return ["critical", isQuorumLost ? "Quorum lost" : "No leader", "rejecting messages"];
  }
  const role = leads ? "Leader" : votes ? "Follower" : "Learner";
  if (!report) return ["neutral", role, "no status reported"];
  if (ageS > STALE_S) return ["warning", role, "not responding"];
  if (report.alerts.some((each) => each.name === "CrowdProducersRefused")) return ["critical", role, "rejecting messages"];
  if (!report.ready) return ["critical", role, "not ready"];
  return report.alerts.length ? ["warning", role, "has warnings"] : ["ok", role];
}

function diskSpace({disk_free_bytes: free, disk_floor_bytes: reserved}) {
  return `${formatSize(free)} free${free < 2 * reserved ? ` (minimum ${formatSize(reserved)})` : ""}`;
}

/** Describe the revision of a node's configuration file. There is none below log format 5. */
function revision(name, configuration) {
  if (configuration?.withheld.includes(name)) return "withheld file";
  const number = configuration?.members[name];
  if (!number) return "–";
  return number === configuration.revision ? `revision ${number}` : `revision ${number} (${configuration.revision} is in force)`;
}

export function nodeTable(cluster) {
  const newestIndex = Math.max(...cluster.nodes.map(({said: report}) => report?.applied_index ?? 0));
  const rows = cluster.nodes.map((node) => {
    const {name, address, said: report, age_s: ageS, connected} = node;
    const [severity, state, detail] = nodeState(node, cluster);
    const isReporting = report && connected;
    const lag = report ? newestIndex - report.applied_index : 0;
    return el("tr", {},
      el("th", {scope: "row"}, name, name === cluster.node && el("span", {class: "note"}, " (this node)")),
      el("td", {}, badge(severity, state), detail && el("span", {class: "note"}, ` ${detail}`)),
      el("td", {"data-label": "Disk"}, isReporting ? diskSpace(report) : "–"),
      el("td", {"data-label": "Log"},
        !isReporting || ageS > STALE_S ? "–" : lag > LAG_MIN_ENTRIES ? `${formatNumber(lag)} entries behind` : "up to date"),
      el("td", {"data-label": "Connections"}, isReporting ? formatNumber(report.connections) : "–"),
      el("td", {"data-label": "Configuration"}, revision(name, cluster.configuration)),
      el("td", {"data-label": "Version"}, report?.version ?? "–"),
      el("td", {"data-label": "Address", class: "address"}, address));
  });
  return el("table", {}, tableHead("Node", "State", "Disk", "Log", "Connections", "Configuration", "Version", "Address"), el("tbody", {}, rows));
}

/** List the scalar fields of /api/status. */
export function nodeDetails(status) {
  const scalars = Object.entries(status).filter(([, value]) => value === null || typeof value !== "object");
  return el("dl", {class: "node-details"}, scalars.map(([name, value]) => el("div", {},
    el("dt", {}, name.replaceAll("_", " ")),
    el("dd", {}, typeof value === "number" ? formatNumber(value) : String(value ?? "–")))));
}
