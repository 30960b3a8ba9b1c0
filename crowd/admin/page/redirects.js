// The locations to which a consumer redirected the messages that crowd keeps, with replay and purge by location.

import {getJson, getJsonWithToken} from "./api.js";
import {runDeadLetterJob} from "./dead_letters.js";
import {confirmAction} from "./dialog.js";
import {button, el, replaceContent, tableHead, withCode} from "./dom.js";
import {formatCount, formatNumber, formatTimestamp} from "./format.js";
import {badge} from "./states.js";

export async function redirectList(consumer, signal) {
  const content = el("div", {id: "redirects"});

  async function runOn(kind, {location, unconfirmed, dead}) {
    const description = `${formatCount(unconfirmed + dead, "message")} redirected to ${location}`;
    const warning = `This sends ${description} again. If that location means success, they are processed twice.`;
    if (kind === "replay" && !(await confirmAction("Replay messages?", warning, "Replay"))) return;
    if (await runDeadLetterJob(kind, {consumer, removed: false, location, all: true}, description)) await load();
  }

  const row = (each) => el("tr", {},
    el("td", {}, el("code", {}, each.location), each.new && " ", each.new && badge("warning", "new")),
    el("td", {}, formatNumber(each.unconfirmed)),
    el("td", {}, formatNumber(each.dead)),
    el("td", {class: "time"}, formatTimestamp(each.since_us)),
    el("td", {}, el("span", {class: "buttons"},
      button("Replay", () => runOn("replay", each), {"aria-label": `Replay: ${each.location}`}),
      button("Purge", () => runOn("purge", each), {"aria-label": `Purge: ${each.location}`, class: "danger"}))));

  async function load() {
    const {consumers} = await getJson("/api/consumers", {signal});
    const {count, locations} = consumers.find(({name}) => name === consumer).redirects;
    replaceContent(content,
      locations.length
        ? el("table", {class: "rows"}, tableHead("Location", "Unconfirmed", "Dead", "Since", "Action"), el("tbody", {}, locations.map(row)))
        : el("p", {}, "No redirected messages."),
      count > locations.length && el("p", {class: "note"}, `${formatCount(count - locations.length, "other location")} not shown.`));
  }

  // Without a valid token the consumer's description omits the locations, so ask for one first.
  await getJsonWithToken("/api/dead/orders", {signal});
  await load();
  return [content, el("p", {class: "note"}, withCode("List the locations that only ever mean success in the consumer's `on_redirect.success`."))];
}
