// The table of a service's addresses and their health, for a consumer or a node's upstreams.

import {el, tableHead} from "./dom.js";
import {formatNumber} from "./format.js";
import {badge} from "./states.js";

const SEVERITIES = {up: "ok", recovering: "warning", down: "critical"};

const cells = ({address, state, in_flight: inFlight, failures, last_error: lastError}) => [
  el("th", {scope: "row", class: "address"}, address),
  el("td", {}, badge(SEVERITIES[state] ?? "neutral", state), lastError && el("span", {class: "note"}, ` ${lastError}`)),
  el("td", {"data-label": "In flight"}, formatNumber(inFlight)),
  el("td", {"data-label": "Failures"}, formatNumber(failures)),
];

const HEADINGS = ["State", "In flight", "Failures"];

/** The state of a consumer with one address is that of its card. A leader from release 0.3 reports none. */
export function consumerAddresses({addresses = []}) {
  if (addresses.filter(({state}) => state !== "unused").length < 2) return null;
  return el("table", {}, tableHead("Address", ...HEADINGS), el("tbody", {}, addresses.map((each) => el("tr", {}, cells(each)))));
}

/** Each node proxies requests itself, and so has its own view of each address. */
export function upstreamAddresses({nodes}) {
  const rows = nodes.filter(({connected}) => connected)
    .flatMap(({name, said: report}) => (report?.upstream_addresses ?? []).map((each) => ({...each, node: name})))
    .sort((one, other) => one.address.localeCompare(other.address));
  if (!rows.length) return null;
  return el("table", {}, tableHead("Upstream address", ...HEADINGS, "Seen from"),
    el("tbody", {}, rows.map((each) => el("tr", {}, cells(each), el("td", {"data-label": "Seen from"}, each.node)))));
}
