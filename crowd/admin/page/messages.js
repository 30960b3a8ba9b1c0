// Views of one message: its delivery timeline and its stored request.

import {getJson, getJsonWithToken} from "./api.js";
import {adviceText} from "./banner.js";
import {actionButton, el, withCode} from "./dom.js";
import {formatCount, formatSize, formatTime, formatTimestamp} from "./format.js";
import {badge, messageState} from "./states.js";

const BASE64_SHOWN_MAX = 4000;

/** Equals `NO_ACTION` in crowd/delivery/wait_reasons.py. */
const NO_ACTION = "Nothing";

export const isMessageId = (text) => /^[0-9a-f]{8}-[0-9a-f]{16}$/.test(text);

/** Create a link to a message's timeline. */
export const messageLink = (id, label) => actionButton("message", id, label, {class: "link", title: `Message ${id}`});

const timelineStep = (severity, time, title, ...details) =>
  el("li", {class: severity}, el("span", {class: "time"}, time), el("div", {}, el("strong", {}, title), details));

const deadLetterButtons = (number) => el("p", {class: "buttons"},
  actionButton("replay-letter", number, "Replay dead letter"),
  actionButton("purge-letter", number, "Purge dead letter", {class: "danger"}));

/** Reasons of /api/why for which a message has a next attempt, but is not delayed by a failure. */
const NOT_DELAYED = ["next", "backlog"];

/** Return one consumer's recorded attempts, followed by the message's current state. */
function deliverySteps({name, state, reason, why, do: advice, attempts, next_us: nextUs, letter, last: recorded}, id) {
  const unrecorded = attempts - recorded.length;
  const isFinal = ["delivered", "rejected", "filtered", "settled"].includes(state);
  const isInFlight = reason === "under_way";
  const [severity, stateName] = messageState(isInFlight ? reason : state);
  const isScheduled = Boolean(nextUs) && !isFinal && !isInFlight;
  // A "settled" message may have been skipped or purged, so its last attempt does not explain it.
  const endsWithAttempt = ["delivered", "rejected"].includes(state) && recorded.length > 0;
  return [
    unrecorded > 0 && timelineStep("warning", "", formatCount(unrecorded, "earlier attempt"), " (details not retained)"),
    recorded.map(({at_us: atUs, status, answer: result, said: responseBody}, index) => {
      const isLast = endsWithAttempt && index === recorded.length - 1;
      return timelineStep(isLast && state === "delivered" ? "ok" : "critical", formatTime(atUs),
        status ? result.replace(/^answered/, "HTTP") : result, isLast && `, ${stateName}`,
        responseBody && responseBody !== result && el("pre", {}, responseBody));
    }),
    !endsWithAttempt && timelineStep(severity, isScheduled ? formatTime(nextUs) : "now", isScheduled ? "next attempt" : stateName,
      el("p", {}, withCode(`${why}.`)),
      !isFinal && advice !== NO_ACTION && adviceText(advice),
      isScheduled && !NOT_DELAYED.includes(reason) && el("p", {class: "buttons"}, actionButton("retry", name, "Retry now", {"data-id": id})),
      letter !== null && state === "dead" && deadLetterButtons(letter)),
  ];
}

export async function messageTimeline(id) {
  if (!isMessageId(id)) throw new Error("the link has no valid message ID");
  const message = await getJson(`/api/why/${id}?masked=true`);
  const {accepted, consumers} = message;
  return [
    el("p", {}, badge(...messageState(message.state)), " Message ", el("code", {}, id),
      message.route && [" on route ", el("code", {}, message.route)]),
    el("ol", {class: "timeline"}, timelineStep("ok", accepted ? formatTimestamp(accepted.at_us) : "", "accepted",
      accepted?.by && ` by node ${accepted.by}`, accepted?.client && ` from ${accepted.client}`,
      accepted?.target && [": ", el("code", {}, `${accepted.method} ${accepted.masked_target}`), `, ${formatSize(accepted.body_bytes)}`])),
    consumers.map((each) => el("section", {}, el("h3", {}, each.name), el("ol", {class: "timeline"}, deliverySteps(each, id)))),
    !consumers.length && message.why && el("p", {}, withCode(`${message.why}. ${message.do}.`)),
    message.notes?.map((note) => el("p", {class: "note"}, withCode(`${note}.`))),
    message.consumers_left_out > 0 && el("p", {class: "note"}, `${formatCount(message.consumers_left_out, "more consumer")} not shown.`),
    el("p", {class: "buttons"}, actionButton("request", id, "View headers and body")),
    accepted && !accepted.target && el("p", {class: "note"}, "Showing the client, the path and the response bodies requires the admin token."),
  ];
}

/** Show a message's headers and body. Credentials are masked unless `reveal` is set. */
export async function storedRequest(id, reveal = false) {
  const {message} = await getJsonWithToken(`/api/find/${id}`);
  const {method, received_us: receivedUs, client, text, decoded, body: base64, body_bytes: size} = message;
  const formatHead = (target, headers) =>
    [`${method} ${target}`, ...headers.map(([name, value]) => `${name}: ${value ?? "(masked)"}`)].join("\n");
  const fullHead = formatHead(message.target, message.headers);
  const head = reveal ? fullHead : formatHead(message.masked_target, message.masked_headers);
  const fallback = size ? `${base64.slice(0, BASE64_SHOWN_MAX)}\n(binary or large body, shown as base64)` : "(empty body)";
  return [
    el("p", {}, "Message ", el("code", {}, id)),
    el("p", {class: "note"}, `Received from ${client || "an unknown client"} at ${formatTimestamp(receivedUs)}, ${formatSize(size)}`),
    el("pre", {tabindex: 0}, head),
    decoded && el("p", {class: "note"}, `Decoded from ${decoded.coding}${decoded.is_whole ? "" : " (truncated)"}:`),
    el("pre", {tabindex: 0}, text || decoded?.text || fallback),
    head !== fullHead && el("p", {class: "buttons"}, actionButton("reveal", id, "Reveal credentials"))];
}
