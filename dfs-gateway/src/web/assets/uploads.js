// The queue of uploads and its panel. Uploads continue while the user browses.

import { replacementNote } from "./actions.js";
import { base, get, hasCode, isVisitor, post, user } from "./api.js";
import { ask, askConflict } from "./dialogs.js";
import { attempt, button, explain, fill, focusContent, h } from "./dom.js";
import { count, date, join, nameOf, parentOf, shown, size, typeOf } from "./format.js";
import { icon } from "./icons.js";
import { refresh } from "./route.js";
import { continues, discard, existing, kept, locate, modifiedOf, persist, send, storedBytes, unfinished } from "./transfer.js";

/** @typedef {import("./transfer.js").Staged} Staged */
/**
 * @typedef {object} Batch The files of one drop.
 * @property {string} folder
 * @property {Map<string, Promise<number>>} ids The IDs of that folder and those below it, by their paths at the time of the drop.
 * @property {Map<string, number>} found Those of them that have arrived.
 * @property {number} size
 * @property {string} [policy] The answer to all of their conflicts.
 */
/**
 * @typedef {object} Missing A dropped file or folder.
 * @property {string} path
 * @property {boolean} isTree
 * @property {number} files Those that have no stored parts.
 * @property {number} [parent] The ID of the folder that it was dropped into.
 * @property {number} [folder] Its own ID, if it is a folder that has been created.
 */
/** @typedef {"queued" | "sending" | "done" | "skipped" | "failed"} State */
/** @typedef {import("./transfer.js").Job & {state: State, note: string, batch: Batch, wanted: string, top: string}} Upload */

const PARALLEL = 3;
/** Quotas count files in units of this size. */
const BLOCK = 4096;
const QUEUE_MAX = 100_000;
const ROWS_MAX = 50;
const DRAW_MS = 200;
/** The least time between two reloads of the page while files arrive. */
const REFRESH_MS = 3000;

/** @type {Upload[]} */
let uploads = [];
/** @type {Staged[]} Uploads from before the page was loaded. They wait for the user to choose the file again. */
let interrupted = [];
/** @type {Missing[]} What was still queued at that time. */
let missing = [];
/** @type {Map<Upload | Staged | Missing, HTMLElement>} */
let rows = new Map();
let [running, nextIndex, refreshedAt, timer] = [0, 0, 0, 0];
/** Unless all files fit, they are sent one at a time. Otherwise their parts could fill the quota before any is complete. */
let parallel = PARALLEL;
/** @type {Promise<unknown>} Conflicts are asked about one at a time. */
let asking = Promise.resolve();

const title = h("h2", { role: "status" });
const total = h("progress", { "aria-label": "All uploads" });
const list = h("ul", { class: "lines" });
const retryAll = button({ label: "Retry all", style: "quiet", run: () => retry(uploads) });
const fold = button({ label: "Show or hide the uploads", icon: "down", style: "quiet compact", run: () => panel.classList.toggle("folded") });
const cancelAll = button({ label: "Cancel all", style: "quiet", run: () => uploads.forEach(cancel) });
const close = button({ label: "Close uploads", icon: "close", style: "quiet compact", run: dismiss });
const head = h("header", {}, title, retryAll, cancelAll, fold, close);
export const panel = h("section", { class: "uploads", "aria-label": "Uploads", hidden: true }, head, total, list);

/** @param {Upload} upload */
const isOpen = ({ state }) => state === "queued" || state === "sending";
export const isUploading = () => running > 0;

/** @param {Upload} upload */
const isUnfinished = (upload) => isOpen(upload) || upload.state === "failed";
/** @param {(items: Missing[]) => Missing[]} change */
const keepMissing = (change) => kept(`${base} ${user} missing`, change);

/** Records what a reload would leave out. The gateway knows only the uploads that have parts. */
function saveMissing() {
  const tops = Map.groupBy(uploads, ({ top }) => top);
  const left = [...tops].map(([path, some]) => {
    const files = some.filter((upload) => isUnfinished(upload) && !upload.staged).length;
    const [{ wanted, batch }] = some;
    return { path, isTree: wanted !== path, files, parent: batch.found.get(batch.folder), folder: batch.found.get(path) };
  });
  keepMissing((items) => [...items.filter(({ path }) => !tops.has(path)), ...left.filter(({ files }) => files)]);
}
addEventListener("pagehide", saveMissing);

export function clear() {
  uploads.filter(isOpen).forEach(cancel);
  [uploads, interrupted, nextIndex] = [[], [], 0];
  missing = keepMissing(() => []);
  draw();
  focusContent();
}

/** Closes the panel, and leaves no parts of failed uploads behind. */
async function dismiss() {
  const held = uploads.flatMap(({ state, staged }) => (state === "failed" && staged ? [staged] : []));
  const fields = [h("p", {}, `Their parts use ${size(held.reduce((sum, staged) => sum + storedBytes(staged), 0))} of storage.`)];
  const submit = () => Promise.all(held.map(discard)).finally(refresh);
  if (!held.length || (await ask({ title: "Discard the failed uploads?", fields, confirm: "Discard", danger: true, submit }))) clear();
}

/**
 * Removes a row, and frees its parts.
 * @param {Upload | Staged | Missing} item
 * @param {Staged} [staged]
 */
async function drop(item, staged) {
  if (staged) await discard(staged);
  if ("state" in item) Object.assign(item, { state: "skipped", note: "Discarded", staged: undefined });
  if ("files" in item) keepMissing((items) => items.filter(({ path }) => path !== item.path));
  [interrupted, missing] = [interrupted.filter((other) => other !== item), missing.filter((other) => other !== item)];
  draw();
  refresh();
}

/** @param {Upload} upload */
function cancel(upload) {
  if (!isOpen(upload)) return;
  upload.control.abort();
  if (upload.state === "queued") Object.assign(upload, { state: "skipped", note: "Cancelled" });
}

/** @param {Upload[]} some */
function retry(some) {
  for (const upload of some) if (upload.state === "failed") Object.assign(upload, { state: "queued", note: "" });
  nextIndex = 0;
  pump();
}

/**
 * Decides about a name that exists.
 * @param {Upload} upload
 * @returns {Promise<string>} `same`, `skip`, `replace` or `keep-both`.
 */
async function resolveConflict(upload) {
  const { entry, isSame } = await existing(upload);
  if (isSame) return "same";
  const { batch, file, path } = upload;
  const mayReplace = !isVisitor && entry?.kind === "file";
  const answer = asking.then(async () => {
    upload.control.signal.throwIfAborted();
    if (batch.policy && (batch.policy !== "replace" || mayReplace)) return batch.policy;
    let text = `Yours has ${size(file.size)} and is from ${date(file.lastModified)}.`;
    if (entry?.kind === "file") text += ` The existing file has ${size(entry.size)} and is from ${date(entry.modified)}.`;
    if (mayReplace) text += ` ${await persist(upload, () => replacementNote(path))}`;
    const title = `“${shown(nameOf(path))}” already exists`;
    const { choice, forAll } = await askConflict({ title, text, mayReplace, hasMore: batch.size > 1 });
    if (forAll) batch.policy = choice;
    return choice;
  });
  asking = answer.catch(() => {});
  return answer;
}

/**
 * Returns the ID of a batch's folder, or of one below it, which it creates. The batch's own also decides about `parallel`.
 * @param {Batch} batch
 * @param {string} path
 * @returns {Promise<number>}
 */
function folderId(batch, path) {
  async function find() {
    if (path !== batch.folder) return (await post("folder", { path, folder: await folderId(batch, parentOf(path)), parents: true })).id;
    const bytes = uploads.filter(isOpen).reduce((sum, { file }) => sum + file.size + BLOCK, 0);
    const { id, fits } = await get("upload/folder", { path, size: bytes });
    parallel = fits ? PARALLEL : 1;
    pump();
    return id;
  }
  const id = batch.ids.get(path) ?? find();
  if (!batch.ids.has(path)) id.then((found) => batch.found.set(path, found), () => batch.ids.delete(path));
  batch.ids.set(path, id);
  return id;
}

/**
 * @param {Upload} upload
 * @returns {Promise<{state: State, note: string}>}
 */
async function transfer(upload) {
  if (upload.folder === undefined) upload.folder = await persist(upload, () => folderId(upload.batch, parentOf(upload.wanted)));
  for (let choice = ""; ; ) {
    upload.staged ??= interrupted.find((staged) => continues(upload, staged));
    interrupted = interrupted.filter(({ id }) => id !== upload.staged?.id);
    if (!choice) upload.conflict = upload.staged?.conflict ?? upload.conflict;
    try {
      await send(upload);
      break;
    } catch (error) {
      if (!hasCode(error, "exists") || upload.conflict !== "fail") throw error;
    }
    if (choice && (await existing(upload)).isSame) break;
    choice ||= await resolveConflict(upload);
    if (choice === "same") return { state: "done", note: "Already uploaded" };
    if (choice === "skip") return { state: "skipped", note: "Skipped" };
    // With a fixed name, a repeated request finds its own file instead of storing another.
    if (choice === "keep-both") upload.path = await locate(upload, upload.wanted, choice);
    else upload.conflict = choice;
  }
  return { state: "done", note: size(upload.file.size) };
}

/**
 * @param {Upload} upload
 * @param {unknown} error
 */
function failure({ control, file, staged }, error) {
  if (control.signal.aborted) return { state: "skipped", note: "Cancelled" };
  if (!hasCode(error, "no-space")) return { state: "failed", note: explain(error) };
  parallel = 1;
  return { state: "failed", note: `Needs ${size(file.size - (staged ? storedBytes(staged) : 0))} of free space, and room for one more file. ${explain(error)}` };
}

/** @param {Upload} upload */
async function run(upload) {
  const outcome = await transfer(upload).catch((error) => failure(upload, error));
  // Parts that cannot be deleted now expire.
  if (outcome.state !== "failed" && upload.staged) await discard(upload.staged).catch(() => {});
  Object.assign(upload, outcome);
  running--;
  pump();
  if (running === 0) saveMissing();
  if (running === 0 || Date.now() - refreshedAt > REFRESH_MS) {
    refreshedAt = Date.now();
    refresh();
  }
}

function pump() {
  for (; running < parallel && nextIndex < uploads.length; nextIndex++) {
    if (uploads[nextIndex].state !== "queued") continue;
    uploads[nextIndex].state = "sending";
    running++;
    run(uploads[nextIndex]);
  }
  timer ||= window.setInterval(draw, DRAW_MS);
}

/**
 * Queues files for a folder. One that matches an interrupted or failed upload continues it.
 * @param {string} folder
 * @param {{file: File, path: string, staged?: Staged}[]} files
 */
function add(folder, files) {
  if (running === 0) uploads = uploads.filter(({ state }) => state === "failed");
  if (uploads.length + files.length > QUEUE_MAX) throw new Error(`upload at most ${count(QUEUE_MAX, "file")} at a time`);
  const paths = new Set(files.map(({ path }) => path));
  const repeated = new Set(uploads.filter(({ state, wanted }) => state === "failed" && paths.has(wanted)));
  for (const { staged } of repeated) if (staged) interrupted.push(staged);
  [uploads, nextIndex] = [uploads.filter((upload) => !repeated.has(upload)), 0];
  const batch = { folder, ids: new Map(), found: new Map(), size: files.length };
  for (const { file, path, staged } of files) {
    const top = join(folder, path.slice(join(folder, "").length).split("/")[0]);
    const job = { file, path, staged, folder: staged?.folder, conflict: "fail", sent: 0, isWaiting: false };
    uploads.push({ ...job, control: new AbortController(), state: "queued", note: "", batch, wanted: path, top });
  }
  missing = notQueued(missing);
  saveMissing();
  if (!files[0]?.staged) {
    parallel = 1;
    // The folder can be renamed while these files wait for others.
    folderId(batch, folder);
  }
  refreshedAt = Date.now();
  panel.classList.remove("folded");
  pump();
  draw();
}

/**
 * Opens the browser's file chooser.
 * @param {Record<string, boolean>} attributes
 * @param {(files: File[]) => void} accept
 */
function choose(attributes, accept) {
  document.getElementById("chooser")?.remove();
  const input = document.body.appendChild(h("input", { id: "chooser", type: "file", hidden: true, ...attributes }));
  input.addEventListener("change", () => attempt(() => accept([...(input.files ?? [])])));
  input.click();
}

/**
 * @param {string} folder
 * @param {boolean} isTree Whether the user chooses a folder instead of files.
 */
export function chooseUploads(folder, isTree) {
  choose({ multiple: true, webkitdirectory: isTree }, (files) =>
    add(folder, files.map((file) => ({ file, path: join(folder, file.webkitRelativePath || file.name) }))));
}

/**
 * Uploads dropped files and folders, including empty folders.
 * @param {DataTransfer} data
 * @param {string} folder
 */
export async function uploadDropped(data, folder) {
  const files = [];
  /** @type {{entry: FileSystemEntry, path: string}[]} */
  const pending = [];
  // The items can be read only until the first `await`.
  for (const item of data.items) {
    const [entry, file] = [item.webkitGetAsEntry(), item.getAsFile()];
    if (entry?.isDirectory) pending.push({ entry, path: join(folder, entry.name) });
    else if (file) files.push({ file, path: join(folder, file.name) });
  }
  for (const { entry, path } of pending) {
    if (pending.length > QUEUE_MAX) throw new Error(`upload at most ${count(QUEUE_MAX, "file")} at a time`);
    if (entry.isFile) {
      /** @type {File} */
      const file = await new Promise((resolve, reject) => /** @type {FileSystemFileEntry} */ (entry).file(resolve, reject));
      files.push({ file, path });
      continue;
    }
    const [reader, before] = [/** @type {FileSystemDirectoryEntry} */ (entry).createReader(), pending.length];
    /** @type {() => Promise<FileSystemEntry[]>} */
    const read = () => new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    for (let some = await read(); some.length; some = await read()) {
      pending.push(...some.map((child) => ({ entry: child, path: join(path, child.name) })));
    }
    if (pending.length === before) await post("folder", { path, parents: true });
  }
  if (files.length) add(folder, files);
  else refresh();
}

/** @param {Missing[]} items */
function notQueued(items) {
  const tops = new Set(uploads.map(({ top }) => top));
  return items.filter(({ path }) => !tops.has(path));
}

/** Offers to continue the uploads that a reload or a closed page has interrupted, and shows those of visitors. */
export async function findInterrupted() {
  interrupted = (await unfinished()).filter(({ id }) => !uploads.some(({ staged }) => staged?.id === id));
  missing = notQueued(keepMissing((items) => items));
  draw();
}

/**
 * @param {Staged | Missing} item
 * @param {string} note
 * @param {false | (() => void)} resume
 */
function waitingRow(item, note, resume) {
  const label = h("div", {}, h("span", { title: shown(item.path) }, shown(nameOf(item.path))), h("small", {}, note));
  const remove = button({ label: "Discard", icon: "trash", style: "quiet compact", run: () => drop(item, "id" in item ? item : undefined) });
  return h("li", { class: "line" }, label, resume && button({ label: "Resume", run: resume }), remove);
}

/** @param {Staged} staged */
function interruptedRow(staged) {
  const resume = () =>
    choose({}, ([file]) => {
      if (file.size !== staged.size || modifiedOf(file) !== staged.modified) {
        throw new Error("that is another file, or it has changed since the upload began");
      }
      interrupted = interrupted.filter((other) => other !== staged);
      add(parentOf(staged.path), [{ file, path: staged.path, staged }]);
    });
  const isOwn = isVisitor || !staged.link;
  const advice = isOwn ? "Choose the file again to continue." : "A visitor of your link has not finished this upload.";
  return waitingRow(staged, `${size(storedBytes(staged))} of ${size(staged.size)}. ${advice}`, isOwn && resume);
}

/**
 * Returns where an item is after renames. If it was deleted, that is its former place.
 * @param {Missing} item
 * @returns {Promise<string>}
 */
async function currentPath({ path, parent, folder }) {
  try {
    if (folder === undefined) return (await get("upload/path", { path, folder: parent })).path;
    return parentOf((await get("upload/path", { path: join(path, "any"), folder })).path);
  } catch (error) {
    if (hasCode(error, "conflict")) return path;
    throw error;
  }
}

/** @param {Missing} item */
function missingRow(item) {
  const name = nameOf(item.path);
  const resume = () =>
    choose({ webkitdirectory: item.isTree }, async (files) => {
      if ((files[0]?.webkitRelativePath.split("/")[0] || files[0]?.name) !== name) throw new Error(`that is not “${shown(name)}”`);
      const path = await currentPath(item);
      await drop(item);
      add(parentOf(path), files.map((file) => ({ file, path: path + file.webkitRelativePath.slice(name.length) })));
    });
  const note = item.isTree
    ? `Incomplete: ${count(item.files, "more file")} may be missing. Choose the folder again to continue.`
    : "Not finished. Choose the file again to continue.";
  return waitingRow(item, note, resume);
}

/** @param {Upload} upload */
function uploadRow(upload) {
  const { state, sent, file } = upload;
  const name = shown(nameOf(upload.path));
  let row = rows.get(upload);
  if (row?.dataset.state !== state) {
    const label = h("div", {}, h("span", { title: shown(upload.path) }, name), h("small"));
    const stop = isOpen(upload) && button({ label: `Cancel ${name}`, icon: "close", style: "quiet compact", run: () => cancel(upload) });
    const again = state === "failed" && button({ label: "Retry", run: () => retry([upload]) });
    const remove = again && button({ label: "Discard", icon: "trash", style: "quiet compact", run: () => drop(upload, upload.staged) });
    const last = state === "done" ? icon("check") : remove;
    row = h("li", { class: "line", "data-state": state }, icon(typeOf({ name, kind: "file" })), label, stop, again, last);
  }
  const progress = sent === file.size ? "Finishing" : `${size(sent)} of ${size(file.size)}`;
  const note = { queued: "Waiting", sending: upload.isWaiting ? "Connection lost. Retrying…" : progress }[String(state)];
  /** @type {Element} */ (row.querySelector("small")).textContent = note ?? upload.note;
  return row;
}

function draw() {
  /** @param {State} wanted */
  const inState = (wanted) => uploads.filter(({ state }) => state === wanted);
  const [failed, sending, queued, done] = [inState("failed"), inState("sending"), inState("queued"), inState("done")];
  const counted = [...sending, ...queued, ...done];
  const visible = uploads.length > ROWS_MAX ? [...sending, ...failed, ...queued, ...done].slice(0, ROWS_MAX) : uploads;
  /** @type {typeof rows} */
  const next = new Map();
  for (const staged of interrupted.slice(0, ROWS_MAX)) next.set(staged, rows.get(staged) ?? interruptedRow(staged));
  for (const item of missing.slice(0, ROWS_MAX)) next.set(item, rows.get(item) ?? missingRow(item));
  for (const upload of visible) next.set(upload, uploadRow(upload));
  rows = next;
  const elements = [...rows.values()];
  if (elements.length !== list.children.length) fill(list, ...elements);
  // Rows that stay in place keep the focus.
  else if (visible === uploads) elements.forEach((row, at) => list.children[at] !== row && list.children[at].replaceWith(row));
  else if (elements.some((row, at) => list.children[at] !== row)) fill(list, ...elements);

  const waiting = interrupted.length + missing.length;
  let text = [uploads.length && `Uploaded ${count(done.length, "file")}`, waiting && count(waiting, "incomplete upload")].filter(Boolean).join("; ");
  if (failed.length) text = `${count(failed.length, "upload")} failed`;
  if (running) text = `Uploading ${count(sending.length + queued.length, "file")}`;
  if (title.textContent !== text) title.textContent = text;
  total.max = counted.reduce((sum, { file }) => sum + file.size + 1, 0) || 1;
  total.value = counted.reduce((sum, { state, file, sent }) => sum + (state === "done" ? file.size + 1 : sent), 0);
  total.hidden = cancelAll.hidden = !running;
  close.hidden = running > 0;
  retryAll.hidden = failed.length < 2;
  panel.hidden = uploads.length + waiting === 0;
  if (!running) {
    clearInterval(timer);
    timer = 0;
  }
}
