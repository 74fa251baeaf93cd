// What users do with files: download, rename, move, delete, and restore earlier versions.

import { ApiError, get, hasCode, post, request, url } from "./api.js";
import { ask, askConflict, askName, inform, present, titled } from "./dialogs.js";
import { button, explain, h, toast } from "./dom.js";
import { count, date, folderLabel, join, nameOf, parentOf, shown, size, span, subject } from "./format.js";
import { pointAt } from "./grid.js";
import { pickFolder } from "./picker.js";
import { href, refresh } from "./route.js";

/** @typedef {import("./format.js").Entry} Entry */

/** Work that takes longer than this shows its progress. */
const PATIENCE_MS = 600;
const FAILURES_SHOWN_MAX = 20;
/** The most folders whose retention is read before a deletion. */
const RETENTIONS_MAX = 20;

/**
 * Applies `work` to each item, with progress and a way to stop. Then reports the result and reloads the page.
 * @template {{name: string}} T
 * @param {T[]} items
 * @param {string} doing Such as "Deleting".
 * @param {(item: T) => Promise<unknown>} work Resolves to `false` if it has skipped the item.
 * @param {(done: T[]) => string} summary
 */
export async function forEach(items, doing, work, summary) {
  let isStopped = false;
  const bar = h("progress", { max: items.length, "aria-label": doing });
  const stop = h("div", { class: "buttons" }, button({ label: items.length > 1 ? "Stop" : "Hide", run: () => dialog.close() }));
  const dialog = titled(`${doing} ${subject(items)}`, bar, stop);
  const timer = setTimeout(() => present(dialog).then(() => (isStopped = true)), PATIENCE_MS);
  const [done, failures] = [/** @type {T[]} */ ([]), /** @type {string[]} */ ([])];
  for (const [index, item] of items.entries()) {
    try {
      if ((await work(item)) !== false) done.push(item);
    } catch (error) {
      failures.push(explain(error));
      // The others would fail in the same way.
      isStopped ||= error instanceof ApiError && [0, 401, 503].includes(error.status);
    }
    bar.value = index + 1;
    if (isStopped) break;
  }
  clearTimeout(timer);
  dialog.close();
  refresh();
  if (done.length) toast(summary(done));
  if (failures.length === 1) toast(failures[0], true);
  if (failures.length > 1) {
    const list = failures.slice(0, FAILURES_SHOWN_MAX).map((text) => h("li", {}, text));
    inform(`${doing} failed for ${count(failures.length, "item")}`, h("ul", {}, ...list));
  }
}

/** @param {string} path */
export function downloadFile(path) {
  h("a", { href: url("file", { path, download: true }), download: true }).click();
}

/**
 * Downloads a folder, or some of the entries below it, as a ZIP archive.
 * @param {string} folder
 * @param {Entry[]} entries
 */
export async function downloadArchive(folder, entries = []) {
  const fields = { path: folder, names: entries.map((entry) => entry.path.slice(folder.length)).join("\0") };
  // A refusal of the form would replace this page, so ask first.
  await request(url("zip"), { method: "POST", body: new URLSearchParams({ ...fields, check: "true" }) });
  const inputs = Object.entries(fields).map(([name, value]) => h("input", { type: "hidden", name, value }));
  // Forms rewrite line breaks in names, and links do not. Links are limited in length.
  const address = url("zip", fields);
  if (address.length < 4000) return h("a", { href: address, download: true }).click();
  const form = document.body.appendChild(h("form", { method: "post", action: url("zip"), hidden: true }, ...inputs));
  form.submit();
  form.remove();
}

/**
 * @param {string} folder
 * @param {Entry[]} entries
 */
export function download(folder, entries) {
  if (entries.length > 1) return downloadArchive(folder, entries);
  return entries[0].kind === "folder" ? downloadArchive(entries[0].path) : downloadFile(entries[0].path);
}

/**
 * Sends a request that creates `path`, and then shows that entry.
 * @param {string} path
 * @param {Promise<unknown>} change
 */
async function create(path, change) {
  try {
    await change;
  } catch (error) {
    throw hasCode(error, "exists") ? new Error(`“${shown(nameOf(path))}” already exists; choose another name`) : error;
  }
  pointAt(href("files", parentOf(path)), path);
}

/** @param {string} folder */
export async function newFolder(folder) {
  const submit = (/** @type {string} */ name) => create(join(folder, name), post("folder", { path: join(folder, name) }));
  if (await askName({ title: "New folder", confirm: "Create", submit })) refresh();
}

/** @param {Entry} entry */
export async function rename({ name: value, path: from }) {
  /** @param {string} name */
  const submit = (name) => {
    const to = join(parentOf(from), name);
    return to === from || create(to, post("move", { from, to }));
  };
  if (await askName({ title: "Rename", confirm: "Rename", value, submit })) refresh();
}

/**
 * Moves entries into a folder. Nothing is overwritten.
 * @param {Entry[]} entries
 * @param {string} folder
 */
export function moveInto(entries, folder) {
  /** @type {string | undefined} */
  let policy;
  /** @param {Entry} entry */
  async function move(entry) {
    const paths = { from: entry.path, to: join(folder, entry.name) };
    if (paths.from === paths.to) return false;
    try {
      return await post("move", { ...paths, keep_both: policy === "keep-both" });
    } catch (error) {
      if (!hasCode(error, "exists")) throw error;
    }
    if (policy === "skip") return false;
    const text = `${folderLabel(folder)} already has an item with this name.`;
    const title = `${subject([entry])} already exists`;
    const { choice, forAll } = await askConflict({ title, text, mayReplace: false, hasMore: entries.length > 1 });
    if (forAll) policy = choice;
    return choice === "keep-both" && post("move", { ...paths, keep_both: true });
  }
  return forEach(entries, "Moving", move, (done) => `Moved ${subject(done)} to ${folderLabel(folder)}.`);
}

/** @param {Entry[]} entries */
export async function move(entries) {
  const [start, excluded] = [parentOf(entries[0].path), new Set(entries.map((entry) => entry.path))];
  const folder = await pickFolder({ title: `Move ${subject(entries)}`, confirm: "Move here", start, excluded });
  if (folder !== null) await moveInto(entries, folder);
}

/**
 * Returns for how many seconds deletions in a folder can be undone.
 * @param {string} path
 * @returns {Promise<number>}
 */
export const retention = async (path) => (await get("space", { path })).trash_keep ?? 0;

/** @param {Entry[]} entries */
export async function remove(entries) {
  // A folder can have a retention of its own.
  const places = entries.flatMap((it) => [parentOf(it.path), ...(it.kind === "folder" && !it.symlink ? [it.path] : [])]);
  let keep = Infinity;
  for (const place of [...new Set(places)].slice(0, RETENTIONS_MAX)) keep = Math.min(keep, await retention(place));
  const text = keep
    ? `You can restore your own files from the trash for ${span(keep)}.`
    : "The trash is off here, so this cannot be undone.";
  if (await ask({ title: `Delete ${subject(entries)}?`, fields: [h("p", {}, text)], confirm: "Delete", danger: !keep })) {
    await forEach(entries, "Deleting", ({ path }) => post("delete", { path }), (done) => `Deleted ${subject(done)}.`);
  }
}

/** @param {Entry} entry */
export async function showVersions(entry) {
  const { path } = entry;
  /** @type {{versions: {id: number, size: number, modified: number, expires_in: number}[], keep: number}} */
  const { versions, keep } = await get("versions", { path });
  /** @type {(id: number, copy: boolean) => Promise<void>} */
  const restore = async (id, copy) => {
    dialog.close();
    const result = await post("versions", { path, id, copy });
    pointAt(href("files", parentOf(path)), result.path);
    refresh();
    toast(
      result.replaced
        ? `Restored ${subject([entry])}. The contents that it had are now an earlier version.`
        : `Restored the version as “${shown(nameOf(result.path))}”.`,
    );
  };
  /** @type {(version: {modified: number}, detail: string, ...buttons: Node[]) => Node} */
  const line = ({ modified }, detail, ...buttons) =>
    h("li", { class: "line" }, h("div", {}, date(modified), h("small", {}, detail)), ...buttons);
  const earlier = versions.map((version) =>
    line(
      version,
      `${size(version.size)} · kept for ${span(version.expires_in)}`,
      button({ label: "Restore as copy", style: "quiet", run: () => restore(version.id, true) }),
      button({ label: "Restore", run: () => restore(version.id, false) }),
    ),
  );
  const list = h("ul", { class: "lines" }, line(entry, size(entry.size), h("span", { class: "badge" }, "Current")), ...earlier);
  const note = keep ? `Replaced contents are kept for ${span(keep)}.` : "The trash is off here, so no new versions are kept.";
  const { dialog } = inform(`Versions of ${subject([entry])}`, h("p", {}, !earlier.length && "There are no earlier versions. ", note), list);
}
