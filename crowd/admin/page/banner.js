// The problem banner: whether the cluster is healthy and, if not, what is wrong and how to fix it.

import {actionButton, el, withCode} from "./dom.js";
import {asSentence, formatCount, formatDuration, formatRate, formatTime} from "./format.js";

const ICONS = {
  ok: ["M5 12.5l4.5 4.5L19 7.5", "Healthy"],
  warning: ["M12 5v9M12 18v.5", "Warning"],
  critical: ["M6.5 6.5l11 11M17.5 6.5l-11 11", "Critical"],
};

/** Severities differ in shape as well as in colour. */
const severityIcon = (severity) =>
  el("svg", {class: "icon", viewBox: "0 0 24 24", role: "img", "aria-label": ICONS[severity][1]},
    severity === "warning" ? el("polygon", {points: "12,1 23.5,22.5 .5,22.5"}) : el("circle", {cx: 12, cy: 12, r: 11.5}),
    el("path", {d: ICONS[severity][0]}));

const viewConsumer = (name) => actionButton("consumer", name, `View ${name}`);
const viewDeadLetters = (name) => actionButton("dead-letters", name, "View dead letters");
const viewRejections = (route) => actionButton("rejected", route, "View rejected requests");

/** Buttons by alert name. Other alerts show their command instead. */
const ALERT_BUTTONS = {
  CrowdProducersRefused: (name, isNode) => !isNode && viewConsumer(name),
  CrowdConsumerHeld: viewConsumer,
  CrowdRouteRejecting: viewRejections,
  CrowdRouteNeverAccepted: viewRejections,
  CrowdMessagesWait: viewConsumer,
  CrowdRedeliveryPending: viewConsumer,
  CrowdConsumerFull: viewDeadLetters,
  CrowdDeadLetters: viewDeadLetters,
};

const copyableCommand = (text) =>
  el("span", {class: "command"}, el("code", {}, text), actionButton("copy", text, "Copy", {"aria-label": `Copy ${text}`}));

export const adviceText = (advice) => el("p", {}, el("strong", {}, "What to do: "), withCode(asSentence(advice)));

/** Only the first alert is explained, and advice that an `earlier` alert gave is not repeated. */
function alertItem({name, who, title, why, do: advice, command, urgent}, earlier, nodes) {
  const isFirst = !earlier.length;
  const isRepeated = earlier.some((each) => each.do === advice && each.who === who);
  const isNode = nodes.some((node) => node.name === who);
  const action = (who && ALERT_BUTTONS[name]?.(who, isNode)) || (command && copyableCommand(command));
  const severity = urgent ? "critical" : "warning";
  return el("li", {class: `alert ${severity}`, id: `alert-${name}-${who}`},
    severityIcon(severity),
    el("div", {},
      el(isFirst ? "h1" : "h2", {}, title),
      isFirst && el("p", {}, withCode(asSentence(why))),
      !isRepeated && adviceText(advice)),
    !isRepeated && action && el("p", {class: "buttons"}, action));
}

export function banner({alerts, nodes, consumers, accepted_per_s: acceptedPerS}) {
  if (alerts.length) return el("ul", {class: "alerts"}, alerts.map((each, index) => alertItem(each, alerts.slice(0, index), nodes)));
  const consumerCount = consumers.filter((each) => !each.replay_of).length;
  const paused = consumers.filter((each) => each.paused).map((each) => each.name);
  return el("div", {class: "alert ok"}, severityIcon("ok"), el("div", {},
    el("h1", {}, "Cluster is healthy"),
    el("p", {}, `${formatCount(nodes.length, "node")}, ${formatCount(consumerCount, "consumer")}. Accepting messages at ${formatRate(acceptedPerS)}.`,
      paused.length > 0 && ` Paused: ${paused.join(", ")}.`)));
}

/** The banner while the node that serves this page is unreachable. `updatedMs` is 0 if it never responded. */
export const unreachableBanner = (node, updatedMs) =>
  el("div", {class: "alert critical"}, severityIcon("critical"), el("div", {},
    el("h1", {}, `${node ? `Node ${node}` : "This node"} is unreachable`),
    el("p", {}, updatedMs
      ? `The data below was last updated at ${formatTime(updatedMs * 1000)}, ${formatDuration((Date.now() - updatedMs) / 1000)} ago.`
      : "No data has been received yet."),
    adviceText("Check that the node is running, or open the dashboard on another node")));
