// Sends requests to the gateway. On a link's page they go to that link's API.

/** @typedef {Record<string, string | number | boolean | null | undefined>} Params */
/** @typedef {{items: number, bytes: number, total_items: number, total_bytes: number, undo?: object}} Progress */

export const isVisitor = location.pathname.startsWith("/s/");
export const base = isVisitor ? `${location.pathname}/api` : "/api";

/** The account that the page shows. It is empty for visitors. */
export let user = "";
/** Counts the logins, so that the late refusal of an earlier request does not end a new session. */
export let logins = 0;

/**
 * Makes later requests fail unless the session is this account's, and continues the uploads that wait for a login.
 * @param {string | null} [name]
 */
export function actAs(name) {
  user = name ?? "";
  logins++;
  dispatchEvent(new Event("logged-in"));
}

/** @returns {Record<string, string>} */
export const identity = () => (user ? { "Dfs-User": user } : {});

export class ApiError extends Error {
  /**
   * @param {number} status 0 if there was no response.
   * @param {string} code
   * @param {string} message
   */
  constructor(status, code, message) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

export const offline = () => new ApiError(0, "offline", "the server cannot be reached; check your connection");

/**
 * @param {unknown} error
 * @param {string} code
 */
export const hasCode = (error, code) => error instanceof ApiError && error.code === code;

/**
 * @param {string} name
 * @param {Params} params
 */
export function url(name, params = {}) {
  const given = Object.entries(params).filter(([, value]) => value !== null && value !== undefined);
  const query = new URLSearchParams(given.map(([key, value]) => [key, String(value)])).toString();
  return `${base}/${name}${query && "?"}${query}`;
}

/**
 * Returns a response's JSON, or throws its error.
 * @param {number} status
 * @param {string} text
 * @param {number} sentAfter The value of `logins` when the request was sent.
 * @returns {any}
 */
export function interpret(status, text, sentAfter = logins) {
  let body;
  try {
    body = JSON.parse(text);
  } catch {
    throw new ApiError(status, "failed", `the server sent an unexpected response with status ${status}`);
  }
  if (status < 400) return body;
  if (body.code === "login" && sentAfter < logins) throw new ApiError(0, "offline", "this was sent before your login; try again");
  if (body.code === "login") dispatchEvent(new CustomEvent("logged-out", { detail: body.message }));
  throw new ApiError(status, body.code, body.message);
}

/**
 * @param {string} address
 * @param {RequestInit} options
 */
export async function request(address, options) {
  const sentAfter = logins;
  let response, text;
  try {
    response = await fetch(address, { ...options, headers: { ...options.headers, ...identity() } });
    text = await response.text();
  } catch (error) {
    throw options.signal?.aborted ? error : offline();
  }
  return interpret(response.status, text, sentAfter);
}

/**
 * @param {string} name
 * @param {Params} [params]
 * @param {AbortSignal} [signal]
 */
export const get = (name, params, signal) => request(url(name, params), { signal });

/**
 * @param {string} name
 * @param {object} body
 * @param {AbortSignal} [signal]
 */
export function post(name, body, signal) {
  const headers = { "Content-Type": "application/json" };
  return request(url(name), { method: "POST", headers, body: JSON.stringify(body), signal });
}

/**
 * Sends a long request, and passes on its reports of progress. Aborting it stops the work in the gateway.
 * @param {string} name
 * @param {{method: string, body: object, signal: AbortSignal}} options
 * @param {(progress: Progress, isLast: boolean) => void} report
 */
export async function watch(name, { method, body, signal }, report) {
  const headers = { "Content-Type": "application/json", Accept: "application/x-ndjson", ...identity() };
  try {
    const response = await fetch(url(name), { method, headers, body: JSON.stringify(body), signal });
    if (response.headers.get("Content-Type") !== headers.Accept || !response.body) return interpret(response.status, await response.text());
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", piece; !(piece = await reader.read()).done; ) {
      const lines = (rest + piece.value).split("\n");
      rest = lines.pop() ?? "";
      const messages = lines.map((line) => JSON.parse(line));
      const result = messages.find((message) => message.status);
      for (const { progress } of messages) if (progress) report(progress, Boolean(result));
      if (result) return interpret(result.status, JSON.stringify(result.body));
    }
  } catch (error) {
    if (error instanceof ApiError || signal.aborted) throw error;
  }
  throw new ApiError(0, "offline", "the connection to the server was lost, so the action may be incomplete");
}

/**
 * @param {string} name
 * @param {Params} [params]
 */
export const remove = (name, params) => request(url(name, params), { method: "DELETE" });
