// Sends requests to the gateway. On a link's page they go to that link's API.

/** @typedef {Record<string, string | number | boolean>} Params */

export const isVisitor = location.pathname.startsWith("/s/");
export const base = isVisitor ? `${location.pathname}/api` : "/api";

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
  const query = new URLSearchParams(Object.entries(params).map(([key, value]) => [key, String(value)])).toString();
  return `${base}/${name}${query && "?"}${query}`;
}

/**
 * Returns a response's JSON, or throws its error.
 * @param {number} status
 * @param {string} text
 * @returns {any}
 */
export function interpret(status, text) {
  let body;
  try {
    body = JSON.parse(text);
  } catch {
    throw new ApiError(status, "failed", `the server sent an unexpected response with status ${status}`);
  }
  if (status < 400) return body;
  if (body.code === "login") dispatchEvent(new Event("logged-out"));
  throw new ApiError(status, body.code, body.message);
}

/**
 * @param {string} address
 * @param {RequestInit} options
 */
export async function request(address, options) {
  let response, text;
  try {
    response = await fetch(address, options);
    text = await response.text();
  } catch (error) {
    throw options.signal?.aborted ? error : offline();
  }
  return interpret(response.status, text);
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
 * @param {string} name
 * @param {Params} [params]
 */
export const remove = (name, params) => request(url(name, params), { method: "DELETE" });
