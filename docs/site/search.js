// Sphinx drops numeric search terms, but people search for 503. docs/site/conf.py indexes them with the same prefix.
var splitQuery = (query) =>
  (query.match(/[\p{Letter}\p{Number}_]+/gu) ?? []).map((word) => word.replace(/^(?=\d+$)/, "_"));

// Ranking: headings, the guides, the reference, then the internals.
var Scorer = {
  score([page, , , , score, , kind]) {
    if (/^(docs\/internals|tests)\/|^CHANGELOG/.test(page)) return score - 200;
    if (kind === "title") return score + 10;
    return /^docs\/(start|receive|deliver|operate)\//.test(page) ? score + 2 : score;
  },
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
