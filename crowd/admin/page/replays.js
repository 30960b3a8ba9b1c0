// A period of the log for a consumer once more: which one, how many messages that is, and then the order.

import {askWithToken} from "./ask.js";
import {byId, el, show} from "./dom.js";
import {coded} from "./top.js";
import {count, moment, number, time} from "./words.js";

const field = (id, words, attributes) => [el("label", {for: id}, words), el("input", {id, autocomplete: "off", ...attributes})];

export const period = (name) => el("form", {id: "period", class: "fields", "data-who": name},
  field("since", "Accepted from, or as far back as the log goes", {type: "datetime-local", step: 1}),
  field("until", "Accepted before, or until now", {type: "datetime-local", step: 1}),
  field("route", "Of this route, or of all", {placeholder: "/leads", spellcheck: "false"}),
  field("text", "With this text in the body, or any", {placeholder: "anna@example.com", spellcheck: "false"}),
  field("pace", "At this rate", {placeholder: "100/s", spellcheck: "false"}),
  el("div", {class: "buttons"}, el("button", {class: "main"}, "Count them")),
  el("div", {id: "counted", role: "status"}));

/** Return what the form asks for, as `/api/replays` has it. */
function wanted(form) {
  const asked = {consumer: form.dataset.who};
  for (const id of ["since", "until"]) {
    if (byId(id).value) asked[id] = new Date(byId(id).value).toISOString();
  }
  if (byId("route").value.trim()) asked.routes = [byId("route").value.trim()];
  if (byId("text").value.trim()) asked.text = byId("text").value.trim();
  if (byId("pace").value.trim()) asked.rate = byId("pace").value.trim();
  return asked;
}

/** Say what a replay would bring. How many messages have a text is known if they were soon counted. */
function foreseen({messages, meant, text, rate, takes_s: takes, new: unseen, maybe_new: maybeUnseen}) {
  const again = unseen || maybeUnseen ? "" : " once more";
  const many = count(messages, "message");
  const pace = `at ${rate}: ${time(takes)}`;
  if (text === null) return `${many}${again}, ${pace}`;
  if (meant === null) return `Of ${many}, those with “${text}”${again}, ${pace} at most`;
  return `Of ${many}, the ${number(meant)} with “${text}”${again}, ${pace}`;
}

/** Say how many messages that would be; return what to ask for to have them delivered. */
export async function counted(form) {
  const asked = wanted(form);
  try {
    const found = await (await askWithToken("/api/replays/count", {method: "POST", body: asked})).json();
    const from = found.log_from_us ? `The log goes back to ${moment(found.log_from_us)}.` : "The log has no message.";
    show(byId("counted"), found.messages && found.meant !== 0
      ? [el("p", {}, `${foreseen(found)}. ${from}`),
         found.warnings.map((warning) => el("p", {class: "wrong"}, el("strong", {}, "Warning: "), coded(warning))),
         el("button", {type: "button", class: "main", "data-do": "begin", "data-who": asked.consumer},
           found.meant === null && found.text !== null ? "Replay those" : `Replay ${count(found.meant ?? found.messages, "message")}`)]
      : el("p", {}, `No such message that ${asked.consumer} is done with. ${from}`));
  } catch (error) {
    show(byId("counted"), el("p", {class: "wrong"}, `Not counted: ${error.message}.`));
  }
  return asked;
}
