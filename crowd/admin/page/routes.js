// The table of routes with their traffic, and the list of recently rejected requests.

import {getJsonWithToken} from "./api.js";
import {actionButton, button, el, errorText, labelled, replaceContent, select, tableHead} from "./dom.js";
import {formatCount, formatNumber, formatRate, formatTimestamp} from "./format.js";
import {badge} from "./states.js";

const CAUSES_SHOWN = 2;

/** The table is redrawn every second, so a configuration with a thousand routes shows only the busiest. */
const ROWS_MAX = 50;

const ROUTE_STATES = {CrowdRouteRejecting: ["critical", "Rejecting"], CrowdRouteNeverAccepted: ["warning", "Never accepted"]};

const routeName = (route) => (route ? el("code", {}, route) : el("span", {class: "note"}, "No matching route"));

function countCell(label, count, perS) {
  return el("td", {"data-label": label}, formatNumber(count), perS > 0 && el("span", {class: "note"}, ` (${formatRate(Math.max(perS, 0.1))})`));
}

function routeRow({route, problems, ...counts}, alert, isStored) {
  const causes = Object.entries(problems);
  return el("tr", {},
    el("th", {scope: "row", class: "route"}, routeName(route), alert && [" ", badge(...ROUTE_STATES[alert.name])]),
    countCell("Accepted", counts.accepted, counts.accepted_per_s),
    countCell("Proxied", counts.proxied, counts.proxied_per_s),
    countCell("Rejected", counts.rejected, counts.rejected_per_s),
    el("td", {class: "note"}, causes.slice(0, CAUSES_SHOWN).map(([problem, count]) => `${problem} ×${formatNumber(count)}`).join(", "),
      causes.length > CAUSES_SHOWN && ", …"),
    el("td", {}, el("span", {class: "buttons"},
      isStored && actionButton("route-messages", route, "Messages", {"aria-label": `Messages: ${route}`}),
      counts.rejected > 0 && actionButton("rejected", route, "Rejections", {"aria-label": `Rejections: ${route || "all routes"}`}))));
}

export function routeTable({traffic, traffic_missing_nodes: missing, routes, alerts}) {
  const alertOf = ({route}) => alerts.find(({name, who}) => who === route && name in ROUTE_STATES);
  const total = ({accepted, proxied, rejected}) => accepted + proxied + rejected;
  const hasAlert = (each) => Number(Boolean(alertOf(each)));
  const busiest = new Set([...traffic].sort((one, other) => hasAlert(other) - hasAlert(one) || total(other) - total(one)).slice(0, ROWS_MAX));
  const shown = traffic.filter((each) => busiest.has(each)).sort((one, other) => hasAlert(other) - hasAlert(one) || !one.route - !other.route);
  return [
    el("table", {}, tableHead("Route", "Accepted", "Proxied", "Rejected", "Causes", "View"),
      el("tbody", {}, shown.map((each) => routeRow(each, alertOf(each), routes.includes(each.route))))),
    el("p", {class: "note"}, "Requests since each node started, and current rates.",
      traffic.length > shown.length && ` ${formatCount(traffic.length - shown.length, "quieter route")} not shown.`,
      missing.length > 0 && ` Without node ${missing.join(", ")} (unreachable, or an older version).`)];
}

const rejectionRow = ({at_us: atUs, node, client, method, path, status, problem, title, detail}) =>
  el("tr", {},
    el("td", {class: "time"}, formatTimestamp(atUs)),
    el("td", {}, el("code", {}, path ? `${method} ${path}` : "(invalid request)")),
    el("td", {"data-label": "From"}, client || "a UNIX socket"),
    el("td", {"data-label": "Node"}, node),
    el("td", {title}, badge("warning", `${status} ${problem}`), " ", detail || title));

/** `onFilter` is called with the route, or "" for all routes, whenever the user changes it. */
export async function rejectionList({traffic}, initialRoute, onFilter, signal) {
  const names = new Set([...traffic.map(({route}) => route), initialRoute].filter(Boolean));
  const route = select("filter-route", [["", "All routes"], ...[...names].map((name) => [name, name])], initialRoute);
  const list = el("div", {id: "rejections"});

  async function load() {
    const query = new URLSearchParams(route.value ? {route: route.value} : {});
    try {
      const {rejected, more, missing_nodes: missing} = await getJsonWithToken(`/api/rejected?${query}`, {signal});
      replaceContent(list,
        missing.length > 0 && errorText(`The list is incomplete: node ${missing.join(", ")} is unreachable, or runs an older version.`),
        el("p", {class: "note"}, rejected.length ? "Newest first. Each node keeps the last 20 per route and cause." : "No recently rejected requests.",
          more > 0 && ` ${formatNumber(more)} older ones are not shown.`),
        rejected.length > 0 && el("table", {}, tableHead("Time", "Request", "Client", "Node", "Reason"), el("tbody", {}, rejected.map(rejectionRow))));
    } catch (error) {
      replaceContent(list, errorText(`Failed to load: ${error.message}.`));
    }
  }

  route.addEventListener("change", () => {
    onFilter(route.value);
    load();
  });
  await load();
  return [el("div", {class: "toolbar"}, labelled("Route", route), button("Refresh", load)), list];
}
