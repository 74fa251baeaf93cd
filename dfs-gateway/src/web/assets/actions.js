// What users do with files: rename, move, copy, delete, and restore earlier versions.

import { get, hasCode, post } from "./api.js";
import { ask, askConflict, askName, inform } from "./dialogs.js";
import { button, h, toast } from "./dom.js";
import { count, date, folderLabel, join, nameOf, parentOf, shown, size, span, subject } from "./format.js";
import { pointAt } from "./grid.js";
import { pickFolder } from "./picker.js";
import { forEach, showFailures } from "./progress.js";
import { href, refresh } from "./route.js";

/** @typedef {import("./format.js").Entry} Entry */

/** The most folders whose retention is read before a deletion. */
const RETENTIONS_MAX = 20;

/**
 * Leaves out the entries that are inside a folder of the same selection, as the matches of a search can be.
 * @param {Entry[]} entries
 */
export function outermost(entries) {
  const folders = new Set(entries.filter((entry) => entry.kind === "folder" && !entry.symlink).map((entry) => entry.path));
  /** @type {(path: string) => boolean} */
  const isInside = (path) => path !== "/" && (folders.has(parentOf(path)) || isInside(parentOf(path)));
  return entries.filter((entry) => !isInside(entry.path));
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
 * Returns a function that sends an entry's request, and asks what to do if its name exists in `folder`.
 * That function resolves to `false` for a skipped entry.
 * @param {string} folder
 * @param {boolean} hasMore
 */
function withoutOverwriting(folder, hasMore) {
  /** @type {string | undefined} */
  let policy;
  /** @type {(entry: Entry, send: (body: object) => Promise<any>) => Promise<any>} */
  return async (entry, send) => {
    const paths = { from: entry.path, to: join(folder, entry.name) };
    try {
      return await send({ ...paths, keep_both: policy === "keep-both" || paths.from === paths.to });
    } catch (error) {
      if (!hasCode(error, "exists")) throw error;
    }
    if (policy === "skip") return false;
    const text = `${folderLabel(folder)} already has an item with this name.`;
    const { choice, forAll } = await askConflict({ title: `${subject([entry])} already exists`, text, mayReplace: false, hasMore });
    if (forAll) policy = choice;
    return choice === "keep-both" && send({ ...paths, keep_both: true });
  };
}

/**
 * @param {Entry[]} entries
 * @param {string} folder
 */
export function moveInto(entries, folder) {
  entries = outermost(entries);
  const place = withoutOverwriting(folder, entries.length > 1);
  const move = async (/** @type {Entry} */ entry) => parentOf(entry.path) !== folder && place(entry, (body) => post("move", body));
  return forEach(entries, "Moving", move, (done) => `Moved ${subject(done)} to ${folderLabel(folder)}.`);
}

/** @param {Entry[]} entries */
export async function copy(entries) {
  entries = outermost(entries);
  // Nothing can be copied into a snapshot.
  const start = parentOf(entries[0].path).replace(/\/\.snapshots(\/.*)?$/s, "") || "/";
  const excluded = new Set(entries.map((entry) => entry.path));
  const folder = await pickFolder({ title: `Copy ${subject(entries)}`, confirm: "Copy here", start, excluded });
  if (folder === null) return;
  const [place, reasons] = [withoutOverwriting(folder, entries.length > 1), /** @type {string[]} */ ([])];
  let skipped = 0;
  /** @type {(entry: Entry, send: import("./progress.js").Send) => Promise<unknown>} */
  const work = async (entry, send) => {
    const result = await place(entry, (body) => send("copy", body));
    if (!result) return false;
    pointAt(href("files", folder), result.path);
    skipped += result.skipped;
    return reasons.push(...result.reasons);
  };
  const summary = (/** @type {Entry[]} */ done) => `Copied ${subject(done)} to ${folderLabel(folder)}${skipped ? `, except for ${count(skipped, "item")}` : ""}.`;
  await forEach(entries, "Copying", work, summary, { stopped: "The files that were already copied stay." });
  if (skipped) showFailures(`${count(skipped, "item")} could not be copied`, reasons, skipped);
}

/** @param {Entry[]} entries */
export async function move(entries) {
  entries = outermost(entries);
  const [start, excluded] = [parentOf(entries[0].path), new Set(entries.map((entry) => entry.path))];
  const folder = await pickFolder({ title: `Move ${subject(entries)}`, confirm: "Move here", start, excluded });
  if (folder !== null) await moveInto(entries, folder);
}

/**
 * Returns for how many seconds deletions in a folder can be undone.
 * @param {string} path
 * @returns {Promise<number>}
 */
const retention = async (path) => (await get("space", { path })).trash_keep ?? 0;

/** @typedef {{keep: number, owner: string | null}} Terms `owner` is set if the user could not restore the file. */

/** @param {string} owner */
const onlyOwner = (owner) => `Only its owner, ${shown(owner)}, or an administrator can`;

/**
 * Says what becomes of a file if it is replaced.
 * @param {string} path
 */
export async function replacementNote(path) {
  /** @type {Terms} */
  const { keep, owner } = await get("versions/terms", { path });
  if (!keep) return "Replacing it cannot be undone.";
  return `If you replace it, it is kept as an earlier version for ${span(keep)}.${owner ? ` ${onlyOwner(owner)} restore it.` : ""}`;
}

/**
 * Says who can restore the entries after their deletion.
 * @param {Entry[]} entries
 * @param {number} keep
 */
async function deletionNote([first, ...others], keep) {
  const own = `You can restore your own files from the trash for ${span(keep)}.`;
  if (others.length || first.kind !== "file" || first.symlink) return `${own} Only their owners or an administrator can restore other users’ files.`;
  /** @type {Terms} */
  const { owner } = await get("versions/terms", { path: first.path });
  return owner ? `It stays in the trash for ${span(keep)}. ${onlyOwner(owner)} restore it.` : own;
}

/** @param {Entry[]} entries */
export async function remove(entries) {
  entries = outermost(entries);
  // A folder can have a retention of its own.
  const places = entries.flatMap((it) => [parentOf(it.path), ...(it.kind === "folder" && !it.symlink ? [it.path] : [])]);
  let keep = Infinity;
  for (const place of [...new Set(places)].slice(0, RETENTIONS_MAX)) keep = Math.min(keep, await retention(place));
  const text = keep ? await deletionNote(entries, keep) : "The trash is off here, so this cannot be undone.";
  if (await ask({ title: `Delete ${subject(entries)}?`, fields: [h("p", {}, text)], confirm: "Delete", danger: !keep })) {
    await removeNow(entries);
  }
}

/** @typedef {{name: string, request: object, deleted: number}} Deletion `deleted` is 0 if the deletion did not finish. */

/** @param {Entry[]} entries */
function removeNow(entries) {
  /** @type {Map<Entry, Deletion>} */
  const deletions = new Map();
  let lost = 0;
  /** @type {(entry: Entry, send: import("./progress.js").Send) => Promise<void>} */
  const work = async (entry, send) => {
    /** @type {(request: object | undefined, deleted?: number) => unknown} */
    const note = (request, deleted = 0) => request && deletions.set(entry, { name: entry.name, request, deleted });
    const { deleted, kept, undo } = await send("delete", { path: entry.path }, { observe: (progress) => note(progress.undo) });
    note(undo, deleted);
    lost += deleted - kept;
  };
  /** @param {Entry[]} done */
  function summary(done) {
    if (!lost) return `Deleted ${subject(done)}.`;
    if (!deletions.size) return `Deleted ${subject(done)}. This cannot be undone here: the trash is off, or another user is the owner.`;
    return `Deleted ${subject(done)}. Undo will not bring back ${count(lost, "item")}, which other users own or the trash does not keep.`;
  }
  const offer = () => (deletions.size ? { label: "Undo", key: "Control+Z", run: () => undo([...deletions.values()].reverse()) } : undefined);
  return forEach(entries, "Deleting", work, summary, { stopped: "A part may already be deleted.", offer });
}

/** @param {Deletion[]} deletions Newest first, so that a folder returns before an item that was deleted from it. */
async function undo(deletions) {
  let [path, missing] = ["", 0];
  /** @type {(deletion: Deletion, send: import("./progress.js").Send) => Promise<void>} */
  const work = async ({ request, deleted }, send) => {
    const result = await send("delete/undo", request);
    path = result.path;
    missing += Math.max(result.skipped, deleted - result.restored);
    pointAt(href("files", parentOf(path)), path);
  };
  const summary = (/** @type {Deletion[]} */ done) => `Restored ${subject(done.length > 1 ? done : [{ name: nameOf(path) }])}.`;
  await forEach(deletions, "Restoring", work, summary, { stopped: "The rest stays in the trash." });
  if (missing) toast(`${count(missing, "item")} could not be restored.`, true);
}

/** @param {Entry} entry */
export async function showVersions(entry) {
  const { path } = entry;
  /** @type {{versions: {id: number, size: number, modified: number, expires_in: number}[]} & Terms} */
  const { versions, keep, owner } = await get("versions", { path });
  /** @type {(id: number, copy: boolean) => Promise<void>} */
  const restore = (id, copy) => {
    dialog.close();
    let result = { path, replaced: false };
    /** @type {(entry: Entry, send: import("./progress.js").Send) => Promise<void>} */
    const work = async (_, send) => {
      result = await send("versions", { path, id, copy });
      pointAt(href("files", parentOf(path)), result.path);
    };
    const summary = () =>
      result.replaced
        ? `Restored ${subject([entry])}. The contents that it had are now an earlier version.`
        : `Restored the version as “${shown(nameOf(result.path))}”.`;
    return forEach([entry], "Restoring", work, summary);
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
  const missing = owner ? `${onlyOwner(owner)} see and restore ${earlier.length ? "all of " : ""}this file’s earlier versions. ` : !earlier.length && "There are no earlier versions. ";
  const { dialog } = inform(`Versions of ${subject([entry])}`, h("p", {}, missing, note), list);
}
