// A consumer's dead-letter queue: a list with previews, and replay or purge of a selection or of all.

import {getJson, getJsonWithToken, post} from "./api.js";
import {confirmAction, notify} from "./dialog.js";
import {button, el, labelled, replaceContent, select, tableHead} from "./dom.js";
import {formatCount, formatSize, formatTimestamp} from "./format.js";
import {messageLink} from "./messages.js";
import {createPager, PAGE_SIZE} from "./pager.js";
import {DEAD_LETTER_REASONS} from "./states.js";

const JOB_POLL_MS = 300;
const PREVIEW_LENGTH = 160;

/** Browsers open six connections per host. This leaves some for the page's other requests. */
const PREVIEW_CONCURRENCY = 3;

const JOB_TEXTS = {
  replay: {running: "Replaying", done: "queued for redelivery", failed: "Replay failed"},
  purge: {running: "Purging", done: "purged", failed: "Purge failed"},
};

/**
 * Replay or purge the dead letters that `selection` names, and report the job's result. `description`
 * names them for the user. Resolves to false if the user cancels.
 */
export async function runDeadLetterJob(kind, selection, description) {
  const warning = `This removes ${description} from the dead-letter queue. It cannot be undone.`;
  if (kind === "purge" && !(await confirmAction("Purge dead letters?", warning, "Purge"))) return false;
  const {running, done, failed} = JOB_TEXTS[kind];
  try {
    const {order: number} = await post(`/api/dead/${kind}`, selection);
    notify(`${running} ${description}…`);
    let job;
    do {
      await new Promise((resolve) => setTimeout(resolve, JOB_POLL_MS));
      job = (await getJson("/api/dead/orders")).orders.find((each) => each.order === number);
      if (!job) throw new Error("the node no longer has a record of the job; check the dead-letter queue");
    } while (!job.ended);
    const result = `${formatCount(job.done, "dead letter")} ${done}.`;
    notify(job.problem ? `${failed}: ${job.problem}. ${result}` : result);
  } catch (error) {
    notify(`${failed}: ${error.message}.`);
  }
  return true;
}

/** Fetch a page. The server scans a limited number of entries per request, so this may take several. */
async function fetchDeadLetters(filter, after, signal) {
  const letters = [];
  let next = after;
  while (next !== null && letters.length <= PAGE_SIZE) {
    const query = new URLSearchParams({...filter, after: next, limit: PAGE_SIZE + 1 - letters.length});
    const page = await getJsonWithToken(`/api/dead?${query}`, {signal});
    letters.push(...page.letters);
    next = page.next;
  }
  return {letters: letters.slice(0, PAGE_SIZE), next: letters.length > PAGE_SIZE ? letters[PAGE_SIZE - 1].number : null};
}

function createRow({number, id, buried_us: createdUs, reason, status, attempts}) {
  const checkbox = el("input", {type: "checkbox", "aria-label": `Select dead letter ${number}`});
  const [path, preview] = ["path", "preview"].map((name) => el("td", {class: name}, "…"));
  const error = el("td", {class: "last-error"});
  const showError = (text) => {
    error.textContent = [status && `HTTP ${status}`, text].filter(Boolean).join(": ") || DEAD_LETTER_REASONS[reason];
    error.title = `${error.textContent} (${formatCount(attempts, "attempt")})`;
  };
  // The list's text may quote credentials. Its masked form arrives with the preview.
  showError("");
  const element = el("tr", {},
    el("td", {class: "select"}, checkbox),
    el("td", {class: "time"}, messageLink(id, formatTimestamp(createdUs))),
    path, preview, error);
  return {number, element, checkbox, path, preview, showError};
}

/** Fill in the path, body and error of each row. The list response does not include the stored requests. */
function loadPreviews(rows, signal) {
  const fill = (cell, text) => {
    cell.title = text;
    replaceContent(cell, el("code", {}, text));
  };
  const queue = [...rows];
  Array.from({length: PREVIEW_CONCURRENCY}, async () => {
    for (let row = queue.shift(); row && !signal.aborted; row = queue.shift()) {
      try {
        const {message, masked_error: maskedError} = await getJson(`/api/dead/${row.number}`, {signal});
        const {method, masked_target: target, text, decoded, body_bytes: size} = message;
        row.showError(maskedError);
        fill(row.path, `${method} ${target}`);
        fill(row.preview, (decoded?.text ?? text)?.slice(0, PREVIEW_LENGTH) ?? `(binary or large body, ${formatSize(size)})`);
      } catch (error) {
        fill(row.preview, `(unavailable: ${error.message})`);
      }
    }
  });
}

/** `getCluster` returns the latest /api/cluster. */
export function deadLetterList(getCluster, consumer, viewSignal) {
  let rows = [];
  const reason = select("filter-reason", [["", "All reasons"], ...Object.entries(DEAD_LETTER_REASONS)]);
  const owner = select("filter-owner", [["current", "This consumer"], ["removed", "Removed ones of this name"]]);
  const isRemoved = () => owner.value === "removed";
  const filter = () => ({consumer, removed: isRemoved(), state: "dead", ...(reason.value && {reason: reason.value})});
  const selected = () => rows.filter((row) => row.checkbox.checked).map((row) => row.number);
  const selectAll = el("input", {id: "select-all", type: "checkbox", "aria-label": "Select all on this page"});
  const summary = el("span", {id: "selection", class: "note", role: "status"});

  async function runOnSelected(kind) {
    const letters = selected();
    if (await runDeadLetterJob(kind, {letters}, formatCount(letters.length, "dead letter"))) pager.reload();
  }

  async function runOnAll(kind) {
    const total = getCluster().consumers.find(({name}) => name === consumer)?.letters.dead ?? 0;
    let description = `all dead letters of ${isRemoved() ? "every removed consumer named " : ""}${consumer}`;
    if (reason.value) description += ` with the reason “${DEAD_LETTER_REASONS[reason.value]}”`;
    else if (!isRemoved()) description += ` (currently ${formatCount(total, "message")})`;
    if (await runDeadLetterJob(kind, {...filter(), all: true}, description)) pager.restart();
  }

  const selectionButtons = [
    button("Replay selected", () => runOnSelected("replay"), {id: "replay-selected"}),
    button("Purge selected", () => runOnSelected("purge"), {id: "purge-selected", class: "danger"})];
  const allButtons = [
    button("Replay all", () => runOnAll("replay"), {id: "replay-all"}),
    button("Purge all", () => runOnAll("purge"), {id: "purge-all", class: "danger"})];

  function updateControls() {
    const count = selected().length;
    for (const each of selectionButtons) each.disabled = !count;
    for (const each of allButtons) each.disabled = !rows.length;
    selectAll.checked = count > 0 && count === rows.length;
    selectAll.indeterminate = count > 0 && count < rows.length;
    summary.textContent = rows.length ? `${count} of ${rows.length} on this page selected` : "";
  }

  async function loadPage(after, signal, show) {
    rows = [];
    updateControls();
    const {letters, next} = await fetchDeadLetters(filter(), after ?? 0, signal);
    rows = letters.map(createRow);
    updateControls();
    show(rows.length
      ? el("table", {class: "rows selectable"}, tableHead(selectAll, "Failed at", "Request", "Body", "Last error"),
        el("tbody", {}, rows.map((row) => row.element)))
      : el("p", {}, after ? "No more dead letters." : "No dead letters."));
    loadPreviews(rows, signal);
    return next;
  }

  const pager = createPager(loadPage, viewSignal, ["Previous", "Next"]);
  pager.element.addEventListener("change", (event) => {
    if (event.target === selectAll) for (const row of rows) row.checkbox.checked = selectAll.checked;
    updateControls();
  });
  for (const each of [owner, reason]) each.addEventListener("change", pager.restart);
  // A dead letter may have been replayed or purged from its timeline. Reloading clears the selection.
  viewSignal.addEventListener("resume", () => selected().length || pager.reload());
  pager.restart();
  return [
    el("div", {class: "toolbar"}, labelled("Owner", owner), labelled("Reason", reason),
      el("span", {class: "buttons"}, allButtons)),
    el("div", {class: "toolbar"}, el("span", {class: "buttons"}, selectionButtons), summary),
    pager.element];
}
