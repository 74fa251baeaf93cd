// Sends one file. A small one takes one request. A large one is sent in parts, and continues after any interruption.

import { ApiError, base, get, hasCode, identity, interpret, isVisitor, logins, offline, post, remove, url } from "./api.js";
import { nameOf, parentOf } from "./format.js";

/**
 * @typedef {object} Staged
 * @property {string} id
 * @property {string} path
 * @property {number | null} folder
 * @property {string | null} link The ID of the link through which a visitor has started it.
 * @property {number} size
 * @property {number} modified
 * @property {string} conflict
 * @property {number} part_size
 * @property {number[]} parts
 */
/**
 * @typedef {object} Job
 * @property {File} file
 * @property {string} path
 * @property {number | null} [folder] The ID of its folder, with which it follows renames.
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
 * Repeats a request while the network or the server fails, and after the next login if the session has ended.
 * @template T
 * @param {Job} job
 * @param {() => Promise<T>} send
 */
export async function persist(job, send) {
  for (let pause = 250, waited = 0; ; pause = Math.min(2 * pause, RETRY_PAUSE_MAX_MS), waited += pause) {
    job.control.signal.throwIfAborted();
    try {
      return await send();
    } catch (error) {
      const isPassing = error instanceof ApiError && [0, 408, 502, 503, 504].includes(error.status);
      if (hasCode(error, "login")) await new Promise((resolve) => addEventListener("logged-in", resolve, { once: true }));
      else if (!isPassing || waited > RETRY_MAX_MS) throw error;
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
  const [request, before, sentAfter, { signal }] = [new XMLHttpRequest(), job.sent, logins, job.control];
  const abort = () => request.abort();
  let timer = setTimeout(abort, STALL_MS);
  request.upload.addEventListener("progress", ({ loaded }) => {
    clearTimeout(timer);
    timer = setTimeout(abort, STALL_MS);
    Object.assign(job, { sent: before + loaded, isWaiting: false });
  });
  signal.addEventListener("abort", abort);
  request.open("PUT", address);
  for (const [name, value] of Object.entries(identity())) request.setRequestHeader(name, value);
  request.send(data);
  await new Promise((resolve) => request.addEventListener("loadend", resolve));
  clearTimeout(timer);
  signal.removeEventListener("abort", abort);
  job.sent = request.status === 200 ? before + data.size : before;
  signal.throwIfAborted();
  if (request.status !== 0) return interpret(request.status, request.responseText, sentAfter);
  // A file that has changed on disk fails like a lost connection.
  await data.slice(0, 1).arrayBuffer().catch(() => Promise.reject(new Error("the file was changed or removed; add it again")));
  throw offline();
}

/**
 * Changes a list that survives a reload, and returns it. All tabs share it.
 * @param {string} key
 * @param {(items: any[]) => any[]} change
 */
export function kept(key, change) {
  try {
    const items = change(JSON.parse(localStorage.getItem(key) ?? "[]"));
    if (items.length) localStorage.setItem(key, JSON.stringify(items));
    else localStorage.removeItem(key);
    return items;
  } catch {
    // Without storage, uploads only do not survive a reload.
    return [];
  }
}

/**
 * Changes the list of a visitor's unfinished uploads. The server lists them only for accounts.
 * @param {(ids: string[]) => string[]} change
 */
const remembered = (change) => (isVisitor ? kept(base, (ids) => change(ids).slice(-REMEMBERED_MAX)) : []);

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

/** @param {Staged} staged */
export const storedBytes = ({ size, parts, part_size: partSize }) => parts.reduce((sum, part) => sum + Math.min(partSize, size - part * partSize), 0);

/**
 * Returns whether an unfinished upload has the job's file and destination.
 * @param {Job} job
 * @param {Staged} staged
 */
export function continues({ file, path, folder }, staged) {
  const isThere = staged.folder ? staged.folder === folder : parentOf(staged.path) === parentOf(path);
  const isSame = nameOf(staged.path) === nameOf(path) && staged.size === file.size && staged.modified === modifiedOf(file);
  return isThere && isSame && (isVisitor || !staged.link);
}

/**
 * Returns the path that a file would get now, in the job's folder.
 * @param {Job} job
 * @param {string} path
 * @param {string} [conflict]
 * @returns {Promise<string>}
 */
export const locate = async (job, path, conflict) => (await persist(job, () => get("upload/path", { path, folder: job.folder, conflict }))).path;

/**
 * Returns the entry at the job's destination, and whether it has the file's size and time.
 * @param {Job} job
 */
export async function existing(job) {
  job.path = await locate(job, job.path);
  /** @type {import("./format.js").Entry | null} */
  const entry = await persist(job, () => get("stat", { path: job.path })).catch(() => null);
  const isSame = entry?.kind === "file" && entry.size === job.file.size && entry.modified === modifiedOf(job.file);
  return { entry, isSame };
}

/** @param {Job} job */
export async function send(job) {
  const { file, path, folder, conflict } = job;
  const { signal } = job.control;
  const target = { path, folder, conflict, modified: modifiedOf(file) };
  job.sent = 0;
  // An earlier attempt of the first request may have succeeded, and lost its response.
  let attempts = 0;
  if (file.size <= SINGLE_REQUEST_MAX && !job.staged) {
    const isStored = async () => attempts++ > 0 && conflict === "replace" && (await existing(job)).isSame;
    return persist(job, async () => (await isStored()) || put(job, url("file", target), file));
  }
  const known = job.staged?.id;
  /** @type {Staged} */
  const staged = await persist(job, async () => {
    const found = known && (await get("upload", { id: known }).catch((error) => (hasCode(error, "not-found") ? null : Promise.reject(error))));
    return found || (attempts++ > 0 && (await unfinished()).find((other) => continues(job, other))) || post("upload", { ...target, size: file.size });
  });
  const { id, part_size: partSize } = (job.staged = staged);
  remembered((ids) => [...new Set([...ids, id])]);
  const stored = new Set(staged.parts);
  for (let part = 0; part * partSize < file.size; part++) {
    const data = file.slice(part * partSize, (part + 1) * partSize);
    if (stored.has(part)) job.sent += data.size;
    else await persist(job, () => put(job, url("upload", { id, part }), data)).then(() => staged.parts.push(part));
  }
  try {
    await persist(job, () => post("upload/complete", { id, path, conflict }, signal));
  } catch (error) {
    // An earlier attempt may have succeeded, and lost its response.
    if (!hasCode(error, "not-found") || !(await existing(job)).isSame) throw error;
  }
  job.staged = undefined;
  forget(id);
}
