// The queue of uploads and its panel. Uploads continue while the user browses.

import { retention } from "./actions.js";
import { hasCode, isVisitor, post } from "./api.js";
import { askConflict } from "./dialogs.js";
import { attempt, button, explain, fill, focusContent, h } from "./dom.js";
import { count, date, join, nameOf, parentOf, shown, size, span, typeOf } from "./format.js";
import { icon } from "./icons.js";
import { refresh } from "./route.js";
import { discard, existing, modifiedOf, send, unfinished } from "./transfer.js";

/** @typedef {import("./transfer.js").Staged} Staged */
/** @typedef {{policy?: string, size: number}} Batch The files of one drop, and the answer to all of their conflicts. */
/** @typedef {"queued" | "sending" | "done" | "skipped" | "failed"} State */
/** @typedef {import("./transfer.js").Job & {state: State, note: string, batch: Batch}} Upload */

const PARALLEL = 3;
const QUEUE_MAX = 100_000;
const ROWS_MAX = 50;
const DRAW_MS = 200;
/** The least time between two reloads of the page while files arrive. */
const REFRESH_MS = 3000;

/** @type {Upload[]} */
let uploads = [];
/** @type {Staged[]} Uploads from before the page was loaded. They wait for the user to choose the file again. */
let interrupted = [];
/** @type {Map<Upload | Staged, HTMLElement>} */
let rows = new Map();
let [running, nextIndex, refreshedAt, timer] = [0, 0, 0, 0];
/** @type {Promise<unknown>} Conflicts are asked about one at a time. */
let asking = Promise.resolve();

const title = h("h2", { role: "status" });
const total = h("progress", { "aria-label": "All uploads" });
const list = h("ul", { class: "lines" });
const retryAll = button({ label: "Retry all", style: "quiet", run: () => retry(uploads) });
const fold = button({ label: "Show or hide the uploads", icon: "down", style: "quiet compact", run: () => panel.classList.toggle("folded") });
const cancelAll = button({ label: "Cancel all", style: "quiet", run: () => uploads.forEach(cancel) });
const close = button({ label: "Close uploads", icon: "close", style: "quiet compact", run: clear });
const head = h("header", {}, title, retryAll, cancelAll, fold, close);
export const panel = h("section", { class: "uploads", "aria-label": "Uploads", hidden: true }, head, total, list);

/** @param {Upload} upload */
const isOpen = ({ state }) => state === "queued" || state === "sending";
export const isUploading = () => running > 0;

export function clear() {
  uploads.filter(isOpen).forEach(cancel);
  [uploads, interrupted, nextIndex] = [[], [], 0];
  draw();
  focusContent();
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
    if (mayReplace) {
      const keep = await retention(parentOf(path));
      text += keep ? ` If you replace it, it is kept as an earlier version for ${span(keep)}.` : " Replacing it cannot be undone.";
    }
    const title = `“${shown(nameOf(path))}” already exists`;
    const { choice, forAll } = await askConflict({ title, text, mayReplace, hasMore: batch.size > 1 });
    if (forAll) batch.policy = choice;
    return choice;
  });
  asking = answer.catch(() => {});
  return answer;
}

/**
 * @param {Upload} upload
 * @returns {Promise<{state: State, note: string}>}
 */
async function transfer(upload) {
  try {
    await send(upload);
  } catch (error) {
    if (!hasCode(error, "exists") || upload.conflict !== "fail") throw error;
    const choice = await resolveConflict(upload);
    if (choice === "same") return { state: "done", note: "Already uploaded" };
    if (choice === "skip") return { state: "skipped", note: "Skipped" };
    upload.conflict = choice;
    await send(upload);
  }
  return { state: "done", note: size(upload.file.size) };
}

/** @param {Upload} upload */
async function run(upload) {
  const outcome = await transfer(upload).catch((error) =>
    upload.control.signal.aborted ? { state: "skipped", note: "Cancelled" } : { state: "failed", note: explain(error) },
  );
  // Parts that cannot be deleted now expire.
  if (outcome.state !== "failed" && upload.staged) await discard(upload.staged).catch(() => {});
  Object.assign(upload, outcome);
  running--;
  pump();
  if (running === 0 || Date.now() - refreshedAt > REFRESH_MS) {
    refreshedAt = Date.now();
    refresh();
  }
}

function pump() {
  for (; running < PARALLEL && nextIndex < uploads.length; nextIndex++) {
    if (uploads[nextIndex].state !== "queued") continue;
    uploads[nextIndex].state = "sending";
    running++;
    run(uploads[nextIndex]);
  }
  timer ||= window.setInterval(draw, DRAW_MS);
}

/**
 * Queues files. One that matches an interrupted upload continues it.
 * @param {{file: File, path: string}[]} files
 */
function add(files) {
  if (running === 0) [uploads, nextIndex] = [uploads.filter(({ state }) => state === "failed"), 0];
  if (uploads.length + files.length > QUEUE_MAX) throw new Error(`upload at most ${count(QUEUE_MAX, "file")} at a time`);
  const batch = { size: files.length };
  for (const { file, path } of files) {
    const staged = interrupted.find((it) => it.path === path && it.size === file.size && it.modified === modifiedOf(file));
    interrupted = interrupted.filter((it) => it !== staged);
    const job = { file, path, staged, conflict: staged?.conflict ?? "fail", sent: 0, isWaiting: false };
    uploads.push({ ...job, control: new AbortController(), state: "queued", note: "", batch });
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
  choose({ multiple: true, webkitdirectory: isTree }, (files) => {
    add(files.map((file) => ({ file, path: join(folder, file.webkitRelativePath || file.name) })));
  });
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
  if (files.length) add(files);
  else refresh();
}

/** Offers to continue the uploads that a reload or a closed page has interrupted. */
export async function findInterrupted() {
  interrupted = (await unfinished()).filter(({ id }) => !uploads.some(({ staged }) => staged?.id === id));
  draw();
}

/** @param {Staged} staged */
function interruptedRow(staged) {
  const resume = () =>
    choose({}, ([file]) => {
      if (file.size !== staged.size || modifiedOf(file) !== staged.modified) {
        throw new Error("that is another file, or it has changed since the upload began");
      }
      add([{ file, path: staged.path }]);
    });
  const drop = async () => {
    await discard(staged);
    interrupted = interrupted.filter((other) => other !== staged);
    draw();
  };
  const stored = size(Math.min(staged.size, staged.parts.length * staged.part_size));
  const note = h("small", {}, `${stored} of ${size(staged.size)}. Choose the file again to continue.`);
  const label = h("div", {}, h("span", { title: shown(staged.path) }, shown(nameOf(staged.path))), note);
  const buttons = [button({ label: "Resume", run: resume }), button({ label: "Discard", icon: "trash", style: "quiet compact", run: drop })];
  return h("li", { class: "line" }, label, ...buttons);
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
    row = h("li", { class: "line", "data-state": state }, icon(typeOf({ name, kind: "file" })), label, stop, again, state === "done" && icon("check"));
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
  for (const upload of visible) next.set(upload, uploadRow(upload));
  rows = next;
  const elements = [...rows.values()];
  if (elements.length !== list.children.length) fill(list, ...elements);
  // Rows that stay in place keep the focus.
  else if (visible === uploads) elements.forEach((row, at) => list.children[at] !== row && list.children[at].replaceWith(row));
  else if (elements.some((row, at) => list.children[at] !== row)) fill(list, ...elements);

  let text = uploads.length ? `Uploaded ${count(done.length, "file")}` : count(interrupted.length, "interrupted upload");
  if (failed.length) text = `${count(failed.length, "upload")} failed`;
  if (running) text = `Uploading ${count(sending.length + queued.length, "file")}`;
  if (title.textContent !== text) title.textContent = text;
  total.max = counted.reduce((sum, { file }) => sum + file.size + 1, 0) || 1;
  total.value = counted.reduce((sum, { state, file, sent }) => sum + (state === "done" ? file.size + 1 : sent), 0);
  total.hidden = cancelAll.hidden = !running;
  close.hidden = running > 0;
  retryAll.hidden = failed.length < 2;
  panel.hidden = uploads.length + interrupted.length === 0;
  if (!running) {
    clearInterval(timer);
    timer = 0;
  }
}
