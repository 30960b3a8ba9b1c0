// The modal dialog with its stack of views, confirmations, and notices about the result of an action.

import {byId, el, errorText, replaceContent} from "./dom.js";
import {showLink} from "./links.js";

const NOTICE_MS = 15_000;

/** The open views, oldest first. Each keeps its elements, so "Back" restores filters and selections. */
const views = [];
let noticeTimer = 0;

/**
 * Show the elements that `load(signal)` resolves to, or its error. The signal aborts when the view is
 * closed. A view can listen for the "resume" event on the signal, which fires on return by "Back".
 * While the view is on top, the address bar shows `link`, or else the link of the view below it.
 */
export async function openView(title, load, link) {
  if (!byId("dialog").open) closeViews();  // the "close" event may still be queued
  const view = {title, link: link ?? views.at(-1)?.link ?? "", controller: new AbortController(), content: el("div", {}, el("p", {class: "note"}, "Loading…"))};
  if (views.length) Object.assign(views.at(-1), {scrollTop: byId("dialog").scrollTop, focused: document.activeElement});
  views.push(view);
  showTopView();
  try {
    replaceContent(view.content, await load(view.controller.signal));
  } catch (error) {
    replaceContent(view.content, errorText(`Failed to load: ${error.message}.`));
  }
}

export const closeDialog = () => byId("dialog").close();

/** Change the link of the top view, because its filters have changed. */
export function setViewLink(link) {
  views.at(-1).link = link;
  showLink(link);
}

function showTopView() {
  const {title, link, content, scrollTop = 0, focused} = views.at(-1);
  showLink(link);
  byId("dialog-title").textContent = title;
  byId("dialog-notice").textContent = "";
  byId("back").hidden = views.length < 2;
  byId("dialog-content").replaceChildren(content);
  if (!byId("dialog").open) byId("dialog").showModal();
  (focused?.isConnected ? focused : byId("close")).focus();
  byId("dialog").scrollTop = scrollTop;
}

function closeViews() {
  for (const view of views.splice(0)) view.controller.abort();
}

/** Resolve to whether the user confirms a destructive action. */
export function confirmAction(title, text, label) {
  const dialog = byId("confirm");
  byId("confirm-title").textContent = title;
  byId("confirm-text").textContent = text;
  byId("confirm-yes").textContent = label;
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), {once: true});
  });
}

/** Show a notice for a few seconds, in the dialog if it covers the page. */
export function notify(text) {
  const isCovered = byId("dialog").open;
  byId("notice").textContent = isCovered ? "" : text;
  byId("dialog-notice").textContent = isCovered ? text : "";
  clearTimeout(noticeTimer);
  if (text) noticeTimer = setTimeout(notify, NOTICE_MS, "");
}

byId("close").addEventListener("click", closeDialog);
byId("dialog").addEventListener("close", () => {
  if (byId("dialog").open) return;
  closeViews();
  showLink("");
});
byId("back").addEventListener("click", () => {
  views.pop().controller.abort();
  showTopView();
  views.at(-1).controller.signal.dispatchEvent(new Event("resume"));
});
byId("confirm-yes").addEventListener("click", () => byId("confirm").close("yes"));
byId("confirm-no").addEventListener("click", () => byId("confirm").close());
