// Takes, lists, restores and deletes snapshots. The folder page browses them.

import { get, post, remove } from "./api.js";
import { ask, askName } from "./dialogs.js";
import { button, h, pageHead, placeholder, toast } from "./dom.js";
import { count, date, folderLabel, join, shown, size, subject } from "./format.js";
import { Grid } from "./grid.js";
import { pickFolder } from "./picker.js";
import { forEach } from "./progress.js";
import { href, refresh } from "./route.js";

/** @typedef {{folder: string, name: string, created: number, bytes: number, path: string}} Snapshot */

/**
 * Splits a path in a snapshot into the live folder, the snapshot's name, and the path in it.
 * @param {string} path
 */
export function locateSnapshot(path) {
  const match = /^(.*?)\/\.snapshots\/([^/]+)(\/.*)?$/s.exec(path);
  return match && { folder: match[1] || "/", name: match[2], path: match[3] ?? "/" };
}

/** @param {string} folder */
export async function takeSnapshot(folder) {
  const now = new Date();
  const local = new Date(now.getTime() - now.getTimezoneOffset() * 60_000);
  const value = local.toISOString().slice(0, 19).replace("T", " ").replaceAll(":", "-");
  const note = `A snapshot keeps ${folderLabel(folder)} as it is now, until you delete the snapshot.`;
  /** @param {string} name */
  async function submit(name) {
    const { complete, hidden } = await post("snapshots", { folder, name });
    if (!complete) toast("A client did not respond, so the snapshot may lack its latest changes.", true);
    else if (hidden) toast("The snapshot was taken, but an item named .snapshots hides it. Rename that item.", true);
    else toast(`Took the snapshot “${shown(name)}”.`);
  }
  if (await askName({ title: "Take a snapshot", confirm: "Take snapshot", value, note, submit })) refresh();
}

/** @param {{name: string, path: string}[]} items Paths in one snapshot. */
export async function restoreFromSnapshot(items) {
  const from = locateSnapshot(items[0].path);
  if (!from) return;
  const what = from.path === "/" ? folderLabel(from.folder) : subject(items);
  const text = `This brings back the state of the snapshot “${shown(from.name)}”. Newer and changed files go to the trash, from which their owners can restore them.`;
  if (!(await ask({ title: `Restore ${what}?`, fields: [h("p", {}, text)], confirm: "Restore", danger: true }))) return;
  /**
   * @param {{name: string, path: string}} item
   * @param {import("./progress.js").Send} send
   */
  async function restore(item, send) {
    const { skipped } = await send("snapshots/restore", locateSnapshot(item.path) ?? {});
    if (skipped) toast(`${count(skipped, "item")} could not be restored, because you may not read or replace them.`, true);
  }
  await forEach(items, "Restoring", restore, (done) => `Restored ${from.path === "/" ? what : subject(done)}.`, { mustFinish: true });
}

/** @param {Snapshot[]} snapshots */
async function erase(snapshots) {
  const what = snapshots.length === 1 ? `the snapshot ${subject(snapshots)}` : count(snapshots.length, "snapshot");
  const fields = [h("p", {}, "This cannot be undone. Your current files stay.")];
  if (await ask({ title: `Delete ${what}?`, fields, confirm: "Delete", danger: true })) {
    const work = (/** @type {Snapshot} */ { folder, name }) => remove("snapshots", { folder, name });
    await forEach(snapshots, "Deleting", work, (done) => `Deleted ${count(done.length, "snapshot")}.`);
  }
}

async function pickAndTake() {
  const folder = await pickFolder({ title: "Choose a folder", confirm: "Choose", start: "/" });
  if (folder !== null) await takeSnapshot(folder);
}

/**
 * @param {import("./route.js").Route} _route
 * @param {AbortSignal} signal
 * @returns {Promise<import("./route.js").View>}
 */
export async function snapshotsPage(_route, signal) {
  /** @type {{snapshots: Omit<Snapshot, "path">[], truncated: boolean}} */
  const { snapshots, truncated } = await get("snapshots", {}, signal);
  const grid = new Grid({
    label: "Snapshots",
    place: href("snapshots"),
    rows: snapshots.map((it) => ({ ...it, path: join(it.folder, `.snapshots/${it.name}`) })),
    sort: "Taken",
    columns: [
      { label: "Folder", text: (it) => folderLabel(it.folder), order: (it) => it.folder },
      { label: "Size", style: "number", text: (it) => size(it.bytes), order: (it) => it.bytes },
      { label: "Taken", text: (it) => date(it.created * 1000), order: (it) => it.created },
    ],
    key: (it) => it.path,
    icon: () => "snapshot",
    href: (it) => href("files", it.path),
    actions(some) {
      /** @type {import("./dom.js").Action[]} */
      const actions = [{ label: "Delete", icon: "trash", key: "Delete", style: "danger", run: () => erase(some) }];
      if (some.length === 1) actions.unshift({ label: "Restore", icon: "restore", style: "labelled", run: () => restoreFromSnapshot(some) });
      return actions;
    },
    empty: placeholder("snapshot", "No snapshots", "A snapshot keeps a folder as it is, and copies nothing."),
  });
  const take = button({ label: "Take a snapshot", icon: "snapshot", style: "primary", run: pickAndTake });
  const note = truncated && h("p", { class: "banner" }, "Only the oldest snapshots are listed.");
  return { title: "Snapshots", content: [pageHead("Snapshots", take), note, ...grid.content] };
}
