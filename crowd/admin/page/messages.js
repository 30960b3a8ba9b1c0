// Messages: found by text, followed from accepted to delivered, and shown with what is in them.

import {ask, askWithToken} from "./ask.js";
import {runsOf} from "./consumers.js";
import {el} from "./dom.js";
import {coded} from "./top.js";
import {clock, count, moment, number, size, time} from "./words.js";

const ID = /^[0-9a-f]{8}-[0-9a-f]{16}$/;
const FOUND_MAX = 50;
const CREDENTIALS = new Set(["authorization", "cookie", "proxy-authorization"]);

export const isId = (text) => ID.test(text);

const link = (id) => el("button", {type: "button", class: "link", "data-do": "message", "data-who": id}, id);

// --- Found ------------------------------------------------------------------------------------------

function found({id, accepted_us: at, method, target, excerpt, consumers}) {
  return el("li", {}, el("div", {}, link(id), ` ${moment(at)} `, el("code", {}, `${method ?? ""} ${target ?? ""}`)),
    el("div", {}, consumers.map(({name, state}) => [el("span", {class: `state ${KINDS[state] ?? "rest"}`}, `${name}: ${state}`), " "])),
    excerpt && el("pre", {}, excerpt));
}

/** Look for messages; `put` shows them as they come. `query` is that of /api/find. */
export async function find(query, {put, isMine}, hasLeader) {
  const answer = await askWithToken(`/api/find?${new URLSearchParams({limit: FOUND_MAX, ...query})}`);
  const lines = [];
  let looked = null;
  const view = () => [
    el("p", {class: "note"}, looked?.end ? coded(ended(lines.length, looked)) : `Looking… ${Math.round((looked?.share ?? 0) * 100)} %`),
    !hasLeader && el("p", {class: "wrong"}, "This node is not connected to a leader, so the result may be incomplete."),
    looked?.unread > 0 && el("p", {class: "wrong"}, `${count(looked.unread, "record")} could not be read, so the result may be incomplete.`),
    el("ol", {class: "found"}, lines.map(found))];
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", piece = await reader.read(); !piece.done; piece = await reader.read()) {
    const texts = (rest + piece.value).split("\n");
    rest = texts.pop();
    for (const line of texts.filter(Boolean).map((text) => JSON.parse(text))) {
      if (line.looked) looked = line.looked;
      else lines.push(line);
    }
    if (!isMine()) return reader.cancel();
    put(view());
  }
  return view();
}

function ended(many, {end, log_from_us: from, problem}) {
  const words = many ? `${count(many, "message")}, the newest last` : "No message has that";
  if (end === "broken") return `${words}. The search broke off: ${problem}.`;
  const more = {limit: `; there may be more: \`crowd find\` goes on`, time: "; the search took too long, and there may be more"}[end] ?? "";
  return `${words}${more}. The log goes back to ${from ? moment(from) : "its beginning"}.`;
}

// --- Followed ---------------------------------------------------------------------------------------

const KINDS = {delivered: "good", dead: "now", retrying: "soon", accepted: "soon", waiting: "soon", rejected: "rest", settled: "rest"};

const step = (kind, at, title, ...more) => el("li", {class: kind}, el("span", {class: "at"}, at), el("div", {}, el("strong", {}, title), more));

function steps({name, state, why, do: remedy, attempts, next_us: next, letter, last}) {
  const left = attempts - last.length;
  const isDone = ["delivered", "rejected", "settled"].includes(state);
  return [
    left > 0 && step("soon", "", `${count(left, "earlier attempt")}`, " of which no more is kept"),
    last.map(({at_us: at, status, answer, said}, k) => {
      const took = isDone && k === last.length - 1;
      return step(took && state !== "rejected" ? "good" : "now", clock(at), `${name} ${answer}`, took && `: ${state}`, said && said !== answer && el("pre", {}, said));
    }),
    !(isDone && last.length) && step(KINDS[state] ?? "rest", next ? clock(next) : "now", isDone ? `${state}` : next ? "next attempt" : state,
      el("p", {}, coded(`${why}.`)),
      !isDone && remedy !== "Nothing" && el("p", {}, el("strong", {}, "Do: "), coded(`${remedy}.`)),
      letter !== null && state === "dead" && letterButtons(letter)),
  ];
}

/** A message's way, from accepted to delivered. */
export async function follow(id) {
  const told = await (await ask(`/api/why/${id}`)).json();
  const {accepted, consumers} = told;
  return [
    el("p", {}, el("span", {class: `state ${KINDS[told.state] ?? "rest"}`}, told.state), ` Message ${id}`,
      told.route && [" on route ", el("code", {}, told.route)]),
    el("ol", {class: "way"}, step("good", accepted ? moment(accepted.at_us) : "", "accepted",
      accepted?.by && ` by node ${accepted.by}`, accepted?.client && ` from ${accepted.client}`,
      accepted?.target && [", ", el("code", {}, `${accepted.method} ${accepted.target}`), ` with ${size(accepted.body_bytes)}`])),
    consumers.map((each) => el("section", {}, el("h3", {}, each.name), el("ol", {class: "way"}, steps(each)))),
    !consumers.length && told.why && el("p", {}, coded(`${told.why}. ${told.do}.`)),
    told.consumers_left_out > 0 && el("p", {class: "note"}, `${number(told.consumers_left_out)} more consumers have it.`),
    el("p", {class: "buttons"}, el("button", {type: "button", "data-do": "content", "data-who": id}, "Show what is in it")),
    accepted && !accepted.target && el("p", {class: "note"}, "Where it came from, and what consumers said of it, are shown with the token."),
  ];
}

/** A stored request. Credentials are masked unless `reveal`. */
export async function content(id, reveal = false) {
  const {message} = await (await askWithToken(`/api/find/${id}`)).json();
  const isMasked = ([name]) => !reveal && CREDENTIALS.has(name.toLowerCase());
  const headers = message.headers.map((header) => (isMasked(header) ? [header[0], "(masked)"] : header));
  return [el("p", {}, "Message ", link(id)), body({...message, headers}),
    message.headers.some(isMasked) &&
      el("p", {class: "buttons"}, el("button", {type: "button", "data-do": "reveal", "data-who": id}, "Reveal credentials"))];
}

/** A stored request, as text. */
function body({method, target, headers, received_us: at, client, text, decoded, body: bytes, body_bytes: whole}) {
  return [
    el("p", {class: "note"}, `From ${client || "an unknown client"}, ${moment(at)}, ${size(whole)}`),
    el("pre", {tabindex: 0}, `${method} ${target}\n${headers.map(([name, value]) => `${name}: ${value}`).join("\n")}`),
    decoded && el("p", {class: "note"}, `Decoded from ${decoded.coding}${decoded.is_whole ? "" : ", the beginning"}:`),
    el("pre", {tabindex: 0}, text || decoded?.text || (whole ? `${bytes.slice(0, 4000)}\n(base64, as it is no text, or too long)` : "(no body)"))];
}

// --- Dead letters -----------------------------------------------------------------------------------

const letterButtons = (letter) => el("p", {class: "buttons"},
  el("button", {type: "button", "data-do": "replay-one", "data-who": letter, "aria-label": `Replay letter ${letter}`}, "Replay"),
  el("button", {type: "button", "data-do": "purge-one", "data-who": letter, class: "danger", "aria-label": `Purge letter ${letter}`}, "Purge"));

export async function letters(consumer, reason) {
  const query = new URLSearchParams({consumer, state: "dead", limit: FOUND_MAX, ...(reason && {reason})});
  const {letters: all, next} = await (await askWithToken(`/api/dead?${query}`)).json();
  if (!all.length) return el("p", {}, "There are none any more.");
  return [
    el("ol", {class: "found"}, all.map((letter) => el("li", {},
      el("div", {}, link(letter.id), ` ${moment(letter.last_us)}, `, letter.status ? `answered ${letter.status}` : "no answer",
        ` after ${count(letter.attempts, "attempt")}`),
      letter.words && el("pre", {}, letter.words),
      letterButtons(letter.number)))),
    next !== null && el("p", {class: "note"}, `These are the first ${FOUND_MAX}. All of them: `, el("code", {}, `crowd dead list --consumer ${consumer}`))];
}

// --- A consumer -------------------------------------------------------------------------------------

export async function details({name, delivery}) {
  const {consumers} = await (await ask("/api/consumers")).json();
  const {definition} = consumers.find((each) => each.name === name);
  return [
    delivery.troubles.held && el("p", {class: "wrong"}, coded(`${delivery.troubles.held}.`)),
    el("h3", {}, "Last attempts"),
    delivery.answers.length
      ? el("ol", {class: "found"}, runsOf(delivery).map(({words, ago, times}) =>
        el("li", {}, `${time(ago)} ago: ${words}`, times > 1 && `, ${times} times in a row`)))
      : el("p", {}, `None since ${delivery.leader ?? "a node"} leads.`),
    el("p", {class: "buttons"}, el("button", {type: "button", "data-do": "waiting", "data-who": name}, "Show messages that wait")),
    el("h3", {}, "As it is defined"),
    el("pre", {tabindex: 0}, JSON.stringify(definition, null, 2)),
    el("p", {class: "note"}, "To change it: ", el("code", {}, "crowd consumer apply FILE"))];
}
