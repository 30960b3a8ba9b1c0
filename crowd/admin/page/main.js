// The page: asks this node for the whole cluster once a second, and carries out what is clicked.

import {askWithToken} from "./ask.js";
import {consumer, worstFirst} from "./consumers.js";
import {byId, el, show} from "./dom.js";
import {content, details, find, follow, isId, letters} from "./messages.js";
import {indices, nodes} from "./nodes.js";
import {linesOf, plot} from "./plots.js";
import {counted, period} from "./replays.js";
import {open} from "./sheet.js";
import {old, top} from "./top.js";
import {clock, count, rate, time} from "./words.js";

const EVERY_MS = 1000;
const HIDDEN_EVERY_MS = 30_000;
const HISTORY_EVERY_MS = 10_000;
const ENOUGH_POINTS = 30;
const PATIENCE_MS = 4000;
const NEWS_MS = 15_000;

let state = null;
let history = null;
let heardMs = 0;
let plottedMs = -Infinity;

// --- What is shown ----------------------------------------------------------------------------------

function draw() {
  document.body.dataset.node = state.node;
  document.body.classList.remove("old");
  byId("cluster").textContent = `cluster ${state.cluster}, seen from node ${state.node}`;
  const [worst] = state.alerts;
  document.title = worst ? `${state.alerts.length} ✕ ${worst.title}` : `✓ ${state.cluster}`;
  show(byId("top"), top(state));
  show(byId("consumers"), state.consumers.length
    ? worstFirst(state.consumers).map((each) => consumer(each, history, state.leader))
    : el("p", {}, "None. Add one with ", el("code", {}, "crowd consumer apply FILE"), "."));
  show(byId("producers"), el("div", {class: "body card"},
    el("dl", {class: "numbers"},
      el("div", {}, el("dt", {}, "accepted"), el("dd", {}, rate(state.accepted_per_s))),
      el("div", {}, el("dt", {}, "since the beginning"), el("dd", {}, count(state.accepted, "message")))),
    history && el("div", {class: "plots"}, plot("Accepted", rate, history.atUs,
      [{values: history.accepted, kind: "out", name: "accepted"}]))));
  show(byId("nodes"), nodes(state));
  byId("from").textContent = `Told by node ${state.node} at ${clock(Date.now() * 1000)}, once a second. Plots are what it saw since it runs, the last six hours at most.`;
}

/** Ask this node; return whether it answered. */
async function hear() {
  const within = {cache: "no-store", signal: AbortSignal.timeout(PATIENCE_MS)};
  const isYoung = !history || history.atUs.length < ENOUGH_POINTS;
  try {
    if (isYoung || performance.now() - plottedMs > HISTORY_EVERY_MS) {
      history = linesOf(await (await fetch("/api/history", within)).json());
      plottedMs = performance.now();
    }
    const answer = await fetch("/api/cluster", within);
    if (!answer.ok) return false;
    state = await answer.json();
    if (byId("figures").open) show(byId("indices"), indices(await (await fetch("/api/status", within)).json()));
  } catch {
    return false;
  }
  heardMs = Date.now();
  return true;
}

function drawOld() {
  document.body.classList.add("old");
  document.title = "✕ no answer";
  show(byId("top"), old(state?.node, time((Date.now() - heardMs) / 1000), heardMs && clock(heardMs * 1000)));
}

let waiting = 0;

async function look() {
  waiting = 0;
  try {
    if (await hear()) draw();
    else drawOld();
  } finally {  // the title says how it is where the page is hidden, too
    waiting = setTimeout(look, document.hidden ? HIDDEN_EVERY_MS : EVERY_MS);
  }
}

document.addEventListener("visibilitychange", () => {
  if (document.hidden || !waiting) return;
  clearTimeout(waiting);
  look();
});

// --- What is done -----------------------------------------------------------------------------------

let forgetting = 0;

/** Say what was done, for as long as it is news, where it is seen. */
function say(words) {
  const isOver = byId("sheet").open;
  byId("news").textContent = isOver ? "" : words;
  byId("sheet-news").textContent = isOver ? words : "";
  clearTimeout(forgetting);
  if (words) forgetting = setTimeout(say, NEWS_MS, "");
}

async function order(words, path, body) {
  try {
    await askWithToken(path, {method: "POST", body});
    say(state.leader ? words : "It was asked for, and is done if a node leads within a minute.");
  } catch (error) {
    say(`Not done: ${error.message}.`);
  }
}

const chosen = (name, reason) => ({consumer: name, all: true, state: "dead", ...(reason && {reason})});

function purge(many, then) {
  open("Purge for good?", () => [
    el("p", {}, `What is in ${many} will be gone on all nodes.`),
    el("p", {class: "buttons"}, el("button", {type: "button", class: "danger", "data-do": "sure"}, "Purge"))]);
  sure = then;
}
let sure = null;
let replayed = null;

const ACTIONS = {
  copy: async (text, _, button) => {
    try {
      await navigator.clipboard.writeText(text);
      say(`Copied: ${text}`);
    } catch {  // browsers keep it from pages of plain http, but for loopback's, and where somebody forbade it
      getSelection().selectAllChildren(button.previousSibling);
      say("Marked: press Ctrl-C to copy it.");
    }
  },
  consumer: (name) => open(name, () => details(state.consumers.find((each) => each.name === name))),
  pause: (name) => order(`${name} is paused: its messages wait.`, `/api/consumers/${name}/pause`),
  resume: (name) => order(`${name} gets messages again.`, `/api/consumers/${name}/resume`),
  letters: (name, reason) => open(`Dead letters of ${name}`, () => letters(name, reason)),
  replay: (name, reason) => order(`Dead letters of ${name} are being delivered again.`, "/api/dead/replay", chosen(name, reason)),
  purge: (name, reason) => {
    const {letters: {dead}, dead: reasons} = state.consumers.find((each) => each.name === name);
    const unknown = dead - reasons.reduce((sum, each) => sum + each.count, 0);  // any of them may have this reason, too
    const most = count(reasons.find((each) => each.reason === reason).count + unknown, "dead letter");
    purge(`${unknown ? "up to " : ""}${most} of ${name}`, () => order(`Dead letters of ${name} are being purged.`, "/api/dead/purge", chosen(name, reason)));
  },
  "replay-one": (letter) => order(`Letter ${letter} is being delivered again.`, "/api/dead/replay", {letters: [Number(letter)]}),
  "purge-one": (letter) => purge(`letter ${letter}`, () => order(`Letter ${letter} is purged.`, "/api/dead/purge", {letters: [Number(letter)]})),
  sure: () => { byId("sheet").close(); sure(); },
  period: (name) => open(`${name} gets a period once more`, () => period(name)),
  begin: (name) => { byId("sheet").close(); order(`${name} gets them once more.`, "/api/replays", replayed); },
  cancel: (name) => order(`${name} ends where it is.`, `/api/replays/${name}/cancel`),
  message: (id) => open("A message's way", () => follow(id)),
  content: (id) => open("What is in the message", () => content(id)),
  reveal: (id) => open("What is in the message", () => content(id, true)),
  waiting: (name) => open(`Messages that wait for ${name}`, (sheet) => find({consumer: name, state: "waiting"}, sheet, state?.leader)),
};

document.addEventListener("click", (event) => {
  const button = event.target.closest("button[data-do]");
  if (button) ACTIONS[button.dataset.do](button.dataset.who, button.dataset.reason, button);
});

byId("search").addEventListener("submit", (event) => {
  event.preventDefault();
  const text = byId("sought").value.trim();
  if (isId(text)) ACTIONS.message(text);
  else if (text) open(`Messages with “${text}”`, (sheet) => find({text}, sheet, state?.leader));
});

document.addEventListener("submit", async (event) => {
  if (event.target.id !== "period") return;
  event.preventDefault();
  replayed = await counted(event.target);
});

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.closest("input, dialog")) return;
  event.preventDefault();
  byId("sought").focus();
});

look();
