// Links to views, such as "#messages?state=dead". They are fragments, so search text is never sent in a page request.

/** Return the link to a view. Empty parameters are omitted. */
export function linkTo(view, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return `#${view}${query && "?"}${query}`;
}

/** Return the [view, parameters] of the page's address. Anybody can write a link, so treat both as untrusted. */
export function currentLink() {
  const [view, ...query] = location.hash.slice(1).split("?");
  return [view, Object.fromEntries(new URLSearchParams(query.join("?")))];
}

/** Put a link, or "" for the overview, in the address bar. This does not fire "hashchange". */
export const showLink = (link) => history.replaceState(null, "", location.pathname + link);
