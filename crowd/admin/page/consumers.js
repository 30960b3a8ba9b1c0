// Consumer cards (state, throughput, backlog, recent responses, dead letters) and the details view.

import {consumerAddresses} from "./addresses.js";
import {getJson} from "./api.js";
import {chart} from "./charts.js";
import {actionButton, el, errorText, withCode} from "./dom.js";
import {asSentence, formatCount, formatDuration, formatNumber, formatRate, formatTimestamp} from "./format.js";
import {badge, DEAD_LETTER_REASONS} from "./states.js";

/** The leader's report is at most a second old, so one older than this is marked as stale. */
const STALE_S = 3;
const RECENT_RESPONSES_MAX = 4;

/** Return a consumer's [severity, state, detail]. */
function consumerState({name, paused, letters, replay_of: replayOf, all_filtered: allFiltered, delivery}, {leader, alerts}) {
  const {troubles, held: suspension, breaker, age_s: ageS} = delivery;
  if (paused) return ["neutral", "Paused", "Messages stay pending until you resume it."];
  if (!leader) return ["critical", "Delivery stopped", "The cluster has no leader."];
  if (troubles.unknown) return ["warning", "Unknown", troubles.unknown];
  if (troubles.held || breaker === "open" || breaker === "probing") return ["critical", "Circuit breaker open", suspension && `Last error: ${suspension}`];
  if (troubles.no_room) return ["critical", "Dead-letter queue full", troubles.no_room];
  if (troubles.stuck) return ["critical", "Queue full", troubles.stuck];
  if (delivery.blocked) return ["warning", "Blocked", "Messages wait for a dead letter with their ordering key"];
  if (suspension) return ["warning", "Delivery suspended", suspension];
  if (alerts.some((each) => ["CrowdMessagesWait", "CrowdRedeliveryPending"].includes(each.name) && each.who === name)) return ["warning", "Falling behind", ""];
  const staleness = ageS > STALE_S ? `Last updated ${formatDuration(ageS)} ago.` : "";
  if (letters.dead) return ["warning", "Has dead letters", staleness];
  if (alerts.some((each) => each.name === "CrowdNewRedirect" && each.who === name)) return ["warning", "New redirect", staleness];
  if (delivery.waiting) return ["warning", "Retrying", staleness];
  if (allFiltered) {
    const excluded = `The filter has excluded all ${formatCount(allFiltered.messages, "message")} since ${formatTimestamp(allFiltered.since_us)}`;
    return ["neutral", "All filtered", `${excluded}. Open one under Messages to see the condition.`];
  }
  return ["ok", replayOf ? "Replaying" : "Healthy", staleness];
}

/** Group consecutive attempts, newest first, whose `results` are the same. */
function groupAttempts({answers}, results = answers.map(([text]) => text)) {
  const groups = [];
  for (const [index, [, ageS]] of [...answers.entries()].reverse()) {
    const result = results[index];
    if (groups.at(-1)?.result === result) groups.at(-1).count += 1;
    else groups.push({result, ageS, count: 1});
  }
  return groups;
}

const repeated = (text, count) => (count > 1 ? `${text} ×${formatNumber(count)}` : text);

/** A result code is an HTTP status, "confirmed" (queues and tables) or the kind of a failure. */
const shortResult = (code) => (typeof code === "number" || code === "confirmed" ? `${code}` : `error: ${code}`);

function recentResponses(delivery) {
  const groups = groupAttempts(delivery, delivery.result_codes).slice(0, RECENT_RESPONSES_MAX);
  if (!groups.length) return "–";
  return el("ol", {class: "responses"}, groups.map(({result, count}) =>
    el("li", {class: result === "confirmed" || (result >= 200 && result < 300) ? "success" : "failure"}, repeated(shortResult(result), count))));
}

export const statistic = (name, value) => el("div", {}, el("dt", {}, name), el("dd", {}, value));

const cardButton = (action, name, label, attributes) => actionButton(action, name, label, {"aria-label": `${label}: ${name}`, ...attributes});

function deadLetterSummary({name, letters, dead: reasons}) {
  if (!letters.dead) return null;
  const sampled = reasons.reduce((sum, each) => sum + each.count, 0);
  const statuses = (answers) =>
    Object.entries(answers).map(([status, count]) => repeated(/^\d+$/.test(status) ? `HTTP ${status}` : "no response", count)).join(", ");
  return el("div", {class: "dead-letters"},
    el("h4", {}, formatCount(letters.dead, "dead letter")),
    el("p", {},
      sampled > 0 && letters.dead > sampled && `Of the first ${formatNumber(sampled)}: `,
      reasons.map(({reason, count, answers}) => `${formatNumber(count)} ${DEAD_LETTER_REASONS[reason]} (${statuses(answers)})`).join("; ")),
    cardButton("dead-letters", name, "View dead letters"));
}

function redirectSummary({name, redirects}) {
  if (!redirects?.count) return null;
  return el("div", {class: "dead-letters"},
    el("h4", {}, `Redirects to ${formatCount(redirects.count, "location")}`),
    redirects.unconfirmed > 0 && el("p", {}, `${formatCount(redirects.unconfirmed, "unconfirmed message")}: crowd guessed that the redirect meant success.`),
    cardButton("redirects", name, "View redirects"));
}

function consumerCharts(history, name) {
  const series = history?.consumers.get(name);
  if (!series) return null;
  const {atUs} = history;
  return el("div", {class: "charts"},
    chart({id: `throughput-${name}`, title: "Throughput", atUs, format: formatRate,
           lines: [{name: "in", values: series.in}, {name: "out", values: series.out}]}),
    chart({id: `backlog-${name}`, title: "Backlog", atUs, format: formatNumber, minimumTop: 100,
           lines: [{name: "pending", values: series.pending}]}));
}

/** Sort consumers with delivery problems first, and keep the order otherwise. */
export function problemsFirst(consumers) {
  const hasProblem = ({paused, delivery}) => !paused && Object.keys(delivery.troubles).length > 0;
  return [...consumers].sort((one, other) => hasProblem(other) - hasProblem(one));
}

export function consumerCard(consumer, history, cluster) {
  const {name, url, backlog, oldest_s: oldestS, paused, letters, delivery} = consumer;
  const [severity, state, detail] = consumerState(consumer, cluster);
  return el("article", {class: `card ${severity}`, id: `consumer-${name}`, tabindex: -1},
    el("div", {class: "head"},
      el("h3", {}, name), badge(severity, state), el("span", {class: "address"}, url),
      el("span", {class: "buttons"},
        cardButton("messages", name, "Messages"),
        cardButton("consumer", name, "Details"),
        !paused && (delivery.waiting > 0 || letters.parked > 0 || delivery.breaker === "open") && cardButton("retry", name, "Retry now"),
        paused ? cardButton("resume", name, "Resume") : cardButton("pause", name, "Pause"),
        consumer.replay_of ? cardButton("cancel-replay", name, "Cancel replay", {class: "danger"})
          : cardButton("replay-range", name, "Replay time range"))),
    detail && el("p", {class: "detail"}, withCode(asSentence(detail))),
    el("div", {class: "body"},
      el("dl", {class: "statistics"},
        statistic("In", formatRate(consumer.in_per_s)),
        statistic("Out", formatRate(consumer.out_per_s)),
        statistic("Pending", formatNumber(backlog)),
        statistic("Oldest", backlog && oldestS !== null ? formatDuration(oldestS) : "–"),
        consumer.filtered > 0 && statistic("Filtered", formatNumber(consumer.filtered)),
        letters.parked > 0 && statistic("Parked", formatNumber(letters.parked)),
        letters.replay > 0 && statistic("Replaying", formatNumber(letters.replay)),
        cluster.leader && statistic("Recent responses", recentResponses(delivery))),
      consumerCharts(history, name)),
    consumerAddresses(delivery),
    deadLetterSummary(consumer),
    redirectSummary(consumer));
}

export async function consumerDetails({name, delivery}) {
  const {toml, redacted} = await getJson(`/api/consumers/${encodeURIComponent(name)}`);
  return [
    delivery.troubles.held && errorText(withCode(asSentence(delivery.troubles.held))),
    el("h3", {}, "Recent attempts"),
    delivery.answers.length
      ? el("ol", {class: "attempts"}, groupAttempts(delivery).map(({result, ageS, count}) =>
        el("li", {}, `${formatDuration(ageS)} ago: ${result}`, count > 1 && ` (${count} times in a row)`)))
      : el("p", {}, "No attempts since the last leader election."),
    el("p", {class: "buttons"}, actionButton("pending", name, "View pending messages")),
    el("h3", {}, "Configuration"),
    el("pre", {tabindex: 0}, toml),
    redacted && el("p", {class: "note"}, withCode(`Parts that may be secret are hidden. \`crowd consumer show ${name}\` prints the full table.`)),
    el("p", {class: "note"}, withCode("To change it, run `crowd consumer apply FILE`."))];
}
