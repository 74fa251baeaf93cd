// The page of deleted files.

import { get } from "./api.js";
import { ask } from "./dialogs.js";
import { button, h, pageHead, placeholder, toast } from "./dom.js";
import { count, date, folderLabel, nameOf, parentOf, shown, size, span, subject, typeOf } from "./format.js";
import { Grid } from "./grid.js";
import { icon } from "./icons.js";
import { forEach } from "./progress.js";
import { href, withPreview } from "./route.js";

/** @typedef {import("./format.js").Entry & {id: number, deleted: number, expires_in: number}} Deleted */

/** @param {Deleted[]} items */
function restore(items) {
  let path = "";
  /**
   * @param {Deleted} item
   * @param {import("./progress.js").Send} send
   */
  async function restoreOne(item, send) {
    const result = await send("trash/restore", { id: item.id, path: item.path });
    path = result.path;
    if (result.skipped) toast(`${count(result.skipped, "item")} in ${subject([item])} could not be restored.`, true);
    if (result.of_others) toast(`${count(result.of_others, "item")} in ${subject([item])} stayed in the trash until other users restore theirs.`, true);
    if (result.left_out) toast(`${count(result.left_out, "item")} deleted earlier from ${subject([item])} stayed in the trash.`);
  }
  const summary = (/** @type {Deleted[]} */ done) =>
    done.length > 1 ? `Restored ${subject(done)}.` : `Restored “${shown(nameOf(path))}” to ${folderLabel(parentOf(path))}.`;
  return forEach(items, "Restoring", restoreOne, summary, { stopped: "The rest stays in the trash." });
}

/** @param {Deleted[]} items */
async function purge(items) {
  const fields = [h("p", {}, "This cannot be undone.")];
  if (await ask({ title: `Delete ${subject(items)} forever?`, fields, confirm: "Delete forever", danger: true })) {
    await forEach(items, "Deleting", ({ id, path }, send) => send("trash/purge", { id, path }), (done) => `Deleted ${subject(done)} forever.`);
  }
}

/** @param {number} versions */
async function empty(versions) {
  const text = `This deletes everything in the trash${versions ? `, and ${count(versions, "earlier version")} of your files` : ""}. It cannot be undone.`;
  if (await ask({ title: "Empty the trash?", fields: [h("p", {}, text)], confirm: "Empty trash", danger: true })) {
    const title = "Emptying the trash";
    await forEach([{ name: "Trash" }], "Emptying", (_, send) => send("trash", {}, { method: "DELETE" }), () => "Emptied the trash.", { title });
  }
}

/**
 * @param {import("./route.js").Route} route
 * @param {AbortSignal} signal
 * @returns {Promise<import("./route.js").View>}
 */
export async function trashPage({ params }, signal) {
  const within = params.get("within");
  /** @type {{entries: Deleted[], truncated: boolean, folder: string | null, versions: number, keep: number}} */
  const { entries, truncated, folder, versions, keep } = await get("trash", within ? { within } : {}, signal).catch((error) => {
    // Restoring an item restores its folder too.
    if (within && error.status === 404) location.replace(href("trash"));
    throw error;
  });
  const note = keep ? `Deleted files are kept for ${span(keep)}.` : "The trash is off. An administrator can turn it on.";
  const grid = new Grid({
    label: "Trash",
    place: withPreview(null),
    rows: entries.map((entry) => ({ ...entry, name: nameOf(entry.path) })),
    sort: "Deleted",
    columns: [
      { label: "Folder", text: (it) => folderLabel(parentOf(it.path)), order: (it) => it.path },
      { label: "Size", style: "number", text: (it) => (it.kind === "file" ? size(it.size) : ""), order: (it) => it.size },
      { label: "Deleted", text: (it) => date(it.deleted * 1000), order: (it) => it.id },
    ],
    key: (it) => String(it.id),
    icon: typeOf,
    href: (it) => (it.kind === "folder" ? href("trash", "/", { within: String(it.id) }) : undefined),
    actions: (items) => [
      { label: "Restore", icon: "restore", style: "labelled", run: () => restore(items) },
      { label: "Delete forever", icon: "trash", key: "Delete", style: "danger", run: () => purge(items) },
    ],
    empty: folder ? placeholder("folder", "This folder was empty") : placeholder("trash", "The trash is empty", note),
  });
  const crumbs = folder && [h("a", { href: href("trash") }, "Trash"), icon("right"), h("h1", {}, folderLabel(folder))];
  const title = crumbs ? h("nav", { class: "crumbs", "aria-label": "Folder path" }, ...crumbs) : "Trash";
  const clear = !folder && entries.length + versions > 0 && button({ label: "Empty trash", style: "danger", run: () => empty(versions) });
  const banner = entries.length > 0 && h("p", { class: "banner" }, note, truncated && " Only the newest items are listed.");
  return { title: "Trash", content: [pageHead(title, clear), banner, ...grid.content] };
}
