// Sends one file. A small one takes one request. A large one is sent in parts, and continues after any interruption.

import { ApiError, base, get, hasCode, interpret, isVisitor, offline, post, remove, url } from "./api.js";

/** @typedef {{id: string, path: string, size: number, modified: number, conflict: string, part_size: number, parts: number[]}} Staged */
/**
 * @typedef {object} Job
 * @property {File} file
 * @property {string} path
 * @property {string} conflict
 * @property {Staged} [staged]
 * @property {number} sent Bytes.
 * @property {boolean} isWaiting The connection is lost.
 * @property {AbortController} control
 */

const SINGLE_REQUEST_MAX = 8 * 1024 * 1024;
/** A request without progress for this long is repeated. */
const STALL_MS = 90_000;
const RETRY_PAUSE_MAX_MS = 5000;
/** After failing for this long, an upload waits for the user. */
const RETRY_MAX_MS = 30 * 60_000;
const REMEMBERED_MAX = 100;

/**
 * Repeats a request while the network or the server fails.
 * @template T
 * @param {Job} job
 * @param {() => Promise<T>} send
 */
async function persist(job, send) {
  for (let pause = 250, waited = 0; ; pause = Math.min(2 * pause, RETRY_PAUSE_MAX_MS), waited += pause) {
    job.control.signal.throwIfAborted();
    try {
      return await send();
    } catch (error) {
      const isPassing = error instanceof ApiError && [0, 408, 502, 503, 504].includes(error.status);
      if (!isPassing || waited > RETRY_MAX_MS) throw error;
    } finally {
      job.isWaiting = false;
    }
    job.isWaiting = true;
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
}

/**
 * Sends a part of the file. Unlike `fetch`, `XMLHttpRequest` reports the progress of an upload.
 * @param {Job} job
 * @param {string} address
 * @param {Blob} data
 */
async function put(job, address, data) {
  const [request, before, { signal }] = [new XMLHttpRequest(), job.sent, job.control];
  const abort = () => request.abort();
  let timer = setTimeout(abort, STALL_MS);
  request.upload.addEventListener("progress", ({ loaded }) => {
    clearTimeout(timer);
    timer = setTimeout(abort, STALL_MS);
    Object.assign(job, { sent: before + loaded, isWaiting: false });
  });
  signal.addEventListener("abort", abort);
  request.open("PUT", address);
  request.send(data);
  await new Promise((resolve) => request.addEventListener("loadend", resolve));
  clearTimeout(timer);
  signal.removeEventListener("abort", abort);
  job.sent = request.status === 200 ? before + data.size : before;
  signal.throwIfAborted();
  if (request.status !== 0) return interpret(request.status, request.responseText);
  // A file that has changed on disk fails like a lost connection.
  await data.slice(0, 1).arrayBuffer().catch(() => Promise.reject(new Error("the file was changed or removed; add it again")));
  throw offline();
}

/**
 * Changes the list of a visitor's unfinished uploads. The server lists them only for accounts.
 * @param {(ids: string[]) => string[]} change
 */
function remembered(change) {
  if (!isVisitor) return [];
  try {
    const ids = change(JSON.parse(localStorage.getItem(base) ?? "[]")).slice(-REMEMBERED_MAX);
    if (ids.length) localStorage.setItem(base, JSON.stringify(ids));
    else localStorage.removeItem(base);
    return ids;
  } catch {
    // Without storage, uploads only do not survive a reload.
    return [];
  }
}

/** @param {string} id */
const forget = (id) => remembered((ids) => ids.filter((other) => other !== id));

/** @returns {Promise<Staged[]>} */
export async function unfinished() {
  if (!isVisitor) return (await get("uploads")).uploads;
  const found = [];
  for (const id of remembered((ids) => ids)) {
    try {
      found.push(await get("upload", { id }));
    } catch (error) {
      if (hasCode(error, "not-found")) forget(id);
    }
  }
  return found;
}

/** @param {Staged} staged */
export async function discard({ id }) {
  await remove("upload", { id }).catch((error) => hasCode(error, "not-found") || Promise.reject(error));
  forget(id);
}

/** @param {File} file */
export const modifiedOf = (file) => Math.max(0, Math.floor(file.lastModified));

/**
 * Returns the entry at the job's destination, and whether it has the file's size and time.
 * @param {Job} job
 */
export async function existing(job) {
  /** @type {import("./format.js").Entry | null} */
  const entry = await persist(job, () => get("stat", { path: job.path })).catch(() => null);
  const isSame = entry?.kind === "file" && entry.size === job.file.size && entry.modified === modifiedOf(job.file);
  return { entry, isSame };
}

/** @param {Job} job */
export async function send(job) {
  const { file, path, conflict } = job;
  const { signal } = job.control;
  const target = { path, conflict, modified: modifiedOf(file) };
  job.sent = 0;
  if (file.size <= SINGLE_REQUEST_MAX && !job.staged) return persist(job, () => put(job, url("file", target), file));
  const known = job.staged?.id;
  /** @type {Staged} */
  const staged = await persist(job, async () => {
    const found = known && (await get("upload", { id: known }).catch((error) => (hasCode(error, "not-found") ? null : Promise.reject(error))));
    return found || post("upload", { ...target, size: file.size });
  });
  const { id, part_size: partSize } = (job.staged = staged);
  remembered((ids) => [...new Set([...ids, id])]);
  const stored = new Set(staged.parts);
  for (let part = 0; part * partSize < file.size; part++) {
    const data = file.slice(part * partSize, (part + 1) * partSize);
    if (stored.has(part)) job.sent += data.size;
    else await persist(job, () => put(job, url("upload", { id, part }), data));
  }
  try {
    await persist(job, () => post("upload/complete", { id, conflict }, signal));
  } catch (error) {
    // An earlier attempt may have succeeded, and lost its response.
    if (!hasCode(error, "not-found") || !(await existing(job)).isSame) throw error;
  }
  job.staged = undefined;
  forget(id);
}
