// Client for the admin API. The admin token is requested on first use and kept until the tab closes.

import {byId} from "./dom.js";

const TOKEN_KEY = "crowd-token";

/** A failed request. `status` is undefined if no response was received. */
class ApiError extends Error {
  constructor(message, status) {
    super(message);
    this.status = status;
  }
}

/** Send a request, with the token if this tab has one. Throws ApiError unless the status is 2xx. */
export async function request(path, {method = "GET", body, signal} = {}) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  const headers = {"Crowd-Operator": "dashboard"};
  if (token) headers.Authorization = `Bearer ${token}`;
  if (body) headers["Content-Type"] = "application/json";
  const response = await fetch(path, {method, headers, signal, cache: "no-store", body: body && JSON.stringify(body)})
    .catch(() => { throw new ApiError("the node is unreachable"); });
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  throw new ApiError(problem.detail || problem.title || `HTTP ${response.status}`, response.status);
}

/** Send a request that needs the token. Prompts for the token if it is missing or invalid. */
export async function requestWithToken(path, options) {
  for (let hint = ""; ; hint = "The token is not valid for this node. ") {
    if (!sessionStorage.getItem(TOKEN_KEY) && !(await promptForToken(hint))) throw new ApiError("the admin token is required");
    try {
      return await request(path, options);
    } catch (error) {
      if (error.status !== 401) throw error;
      sessionStorage.removeItem(TOKEN_KEY);
    }
  }
}

export const getJson = async (path, options) => (await request(path, options)).json();

export const getJsonWithToken = async (path, options) => (await requestWithToken(path, options)).json();

export const post = (path, body) => getJsonWithToken(path, {method: "POST", body});

/** Yield the values of a newline-delimited JSON response in batches, as they arrive. */
export async function* readJsonLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let partial = "", chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (partial + chunk.value).split("\n");
    partial = lines.pop();
    yield lines.filter(Boolean).map((line) => JSON.parse(line));
  }
}

/** Resolve to whether the user entered a token. */
function promptForToken(hint) {
  const dialog = byId("login");
  byId("login-hint").textContent =
    `${hint}Enter the cluster's admin token, or copy the "token" file in the data directory of node ${document.body.dataset.node}. It is kept until you close this tab.`;
  byId("token").value = "";
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(Boolean(dialog.returnValue)), {once: true});
  });
}

byId("login-form").addEventListener("submit", (event) => {
  event.preventDefault();
  // Text pasted by mistake must still be a valid header value, or every later fetch would throw.
  sessionStorage.setItem(TOKEN_KEY, encodeURI(byId("token").value.trim()).slice(0, 300));
  byId("login").close("entered");
});
byId("login-cancel").addEventListener("click", () => byId("login").close());
