// The pages for a folder, for the matches of a search, and for a link to a single file.

import { copy, move, moveInto, newFolder, remove, rename, showVersions } from "./actions.js";
import { get, hasCode, isVisitor } from "./api.js";
import { menuButton } from "./dialogs.js";
import { attempt, button, h, pageHead, placeholder, toast } from "./dom.js";
import { download, downloadArchive, downloadFile } from "./downloads.js";
import { count, date, folderLabel, join, nameOf, parentOf, shown, size, typeOf } from "./format.js";
import { Grid, pointAt } from "./grid.js";
import { icon } from "./icons.js";
import { share } from "./links.js";
import { closePreview, showPreview, viewer } from "./preview.js";
import { href, withPreview } from "./route.js";
import { locateSnapshot, restoreFromSnapshot, takeSnapshot } from "./snapshots.js";
import { hasThumbnail, showThumbnail } from "./thumbnails.js";
import { chooseUploads, uploadDropped } from "./uploads.js";

/** @typedef {import("./format.js").Entry} Entry */
/** @typedef {import("./dom.js").Action} Action */
/** @typedef {import("./route.js").Route} Route */
/** @typedef {import("./route.js").View} View */

/** @type {import("./grid.js").Column<Entry>[]} */
const COLUMNS = [
  { label: "Size", style: "number", text: (it) => (it.kind === "file" || it.items !== undefined ? size(it.size) : ""), order: (it) => it.size },
  { label: "Modified", text: (it) => date(it.modified), order: (it) => it.modified },
];
/** @type {import("./grid.js").Column<Entry>} */
const FOLDER_COLUMN = { label: "Folder", text: (it) => folderLabel(parentOf(it.path)), order: (it) => it.path };
/** A folder that has this many pictures, and few other entries, opens as a grid unless the user has chosen a view. */
const PICTURES_MIN = 4;
/** Marks a drag that began in the list. */
const DRAG_TYPE = "application/x-dfs-entries";

/** @type {Entry[]} */
let dragged = [];

/**
 * @param {string} path
 * @param {string} top The name of the top folder.
 */
function breadcrumbs(path, top) {
  const crumbs = [{ name: top, path: "/" }];
  for (let [at, ...names] = ["/", ...path.split("/").filter(Boolean)]; names.length; names.shift()) {
    at = join(at, names[0]);
    if (names[0] !== ".snapshots" || names.length === 1) crumbs.push({ name: names[0], path: at });
  }
  const last = h("h1", { "aria-current": "page" }, shown(crumbs.pop()?.name ?? top));
  const links = crumbs.flatMap((it) => [h("a", { href: href("files", it.path), "data-folder": it.path }, shown(it.name)), icon("right")]);
  return h("nav", { class: "crumbs", "aria-label": "Folder path" }, ...links, last);
}

/**
 * @param {string} folder
 * @param {Entry[]} entries
 * @param {{writable: boolean, snapshot: boolean, total?: number}} listing `total` counts a complete listing.
 * @returns {Action[]}
 */
function actionsFor(folder, entries, { writable, snapshot, total }) {
  const [entry] = entries;
  const isOne = entries.length === 1 && entry.kind !== "other";
  const [isOwn, isAll] = [!isVisitor && !snapshot, entries.length > 1 && entries.length === total];
  const files = entries.filter((it) => it.kind !== "other");
  const reveal = () => {
    pointAt(href("files", parentOf(entry.path)), entry.path);
    location.hash = href("files", parentOf(entry.path));
  };
  /** @type {(Action | false)[]} */
  const actions = [
    files.length > 0 && { label: "Download", icon: "download", run: () => (isAll ? downloadArchive(folder) : download(folder, files)) },
    isOne && parentOf(entry.path) !== folder && { label: "Show in folder", icon: "folder", run: reveal },
    snapshot && locateSnapshot(folder) !== null && { label: "Restore", icon: "restore", run: () => restoreFromSnapshot(entries) },
    isOwn && isOne && { label: "Share", icon: "link", run: () => share(entry) },
    isOwn && writable && entries.length === 1 && { label: "Rename", icon: "rename", key: "F2", run: () => rename(entry) },
    isOwn && writable && { label: "Move", icon: "move", run: () => move(entries) },
    !isVisitor && { label: "Copy", icon: "copy", run: () => copy(entries) },
    isOwn && isOne && entry.kind === "file" && { label: "Versions", icon: "history", run: () => showVersions(entry) },
    isOwn && isOne && entry.kind === "folder" && { label: "Snapshot", icon: "snapshot", run: () => takeSnapshot(entry.path) },
    isOwn && writable && { label: "Delete", icon: "trash", key: "Delete", style: "danger", run: () => remove(entries) },
  ];
  return actions.filter((action) => action !== false);
}

/**
 * Returns a list of entries, and the function that shows the preview that the URL names.
 * @param {Route} route
 * @param {{entries: Entry[], writable: boolean, snapshot: boolean, total?: number}} listing
 * @param {Node} empty
 */
function entryList({ page, path }, listing, empty) {
  const idOf = (/** @type {Entry} */ entry) => entry.path.slice(join(path, "").length);
  const pictures = listing.entries.filter(hasThumbnail).length;
  /** @type {Grid<Entry>} */
  const grid = new Grid({
    label: page === "files" ? "Files" : "Matches",
    place: withPreview(null),
    rows: listing.entries,
    columns: page === "files" ? COLUMNS : [FOLDER_COLUMN, ...COLUMNS],
    key: (entry) => entry.path,
    icon: typeOf,
    picture: showThumbnail,
    tiles: pictures >= PICTURES_MIN && pictures * 2 > listing.entries.length,
    href: (entry) => ({ folder: href("files", entry.path), file: withPreview(idOf(entry)), other: undefined })[entry.kind],
    actions: (entries) => actionsFor(path, entries, listing),
    decorate(element, entry) {
      if (entry.kind === "folder" && !listing.snapshot) element.dataset.folder = entry.path;
      element.draggable = listing.writable && !isVisitor;
      element.addEventListener("dragstart", (event) => {
        dragged = grid.targets(entry);
        event.dataTransfer?.setData(DRAG_TYPE, String(dragged.length));
      });
      element.addEventListener("dragend", () => (dragged = []));
    },
    empty,
  });
  let isShown = false;
  /** @param {Route} route */
  function update({ params }) {
    const [wanted, isPushed] = [params.get("preview"), isShown];
    const files = wanted === null ? [] : grid.rows.filter((entry) => entry.kind === "file");
    const index = files.findIndex((entry) => idOf(entry) === wanted);
    isShown = true;
    if (index >= 0) {
      grid.moveTo(grid.rows.indexOf(files[index]));
      return showPreview(files, index, idOf, isPushed);
    }
    closePreview();
    if (wanted === null) return;
    toast(`“${shown(wanted)}” is not in this folder.`, true);
    location.replace(withPreview(null));
  }
  return { content: grid.content, update };
}

/**
 * @param {string} path
 * @param {string} name
 * @param {{writable: boolean, snapshot: boolean}} listing
 */
function folderButtons(path, name, { writable, snapshot }) {
  /** @type {Action} */
  const save = { label: "Download all", icon: "download", run: () => downloadArchive(path) };
  const restore = () => restoreFromSnapshot([{ name, path }]);
  /** @type {Action[]} */
  const more = [
    save,
    { label: "Share this folder", icon: "link", run: () => share({ name, path, kind: "folder" }) },
    { label: "Take a snapshot", icon: "snapshot", run: () => takeSnapshot(path) },
  ];
  /** @type {Action[]} */
  const uploads = [
    { label: "Files", icon: "file", run: () => chooseUploads(path, false) },
    { label: "Folder", icon: "folder", run: () => chooseUploads(path, true) },
  ];
  return [
    writable && button({ label: "New folder", icon: "newFolder", run: () => newFolder(path) }),
    (isVisitor || snapshot) && button(save),
    snapshot && locateSnapshot(path) && button({ label: "Restore this folder", icon: "restore", style: "primary", run: restore }),
    writable && menuButton({ label: "Upload", icon: "upload", style: "primary" }, uploads),
    !isVisitor && !snapshot && menuButton({ label: "More for this folder", icon: "more", style: "compact" }, more),
  ];
}

/**
 * @param {Route} route
 * @param {AbortSignal} signal
 * @param {string} top The name of the top folder.
 * @returns {Promise<View>}
 */
export async function folderPage(route, signal, top) {
  const { path } = route;
  /** @type {{entries: Entry[], writable: boolean, snapshot: boolean, truncated: boolean}} */
  const listing = await get("list", { path }, signal).catch(async (error) => {
    if (hasCode(error, "conflict") && (await get("stat", { path }, signal)).kind === "file") {
      location.replace(href("files", parentOf(path), { preview: nameOf(path) }));
    }
    throw error;
  });
  const { entries, writable, truncated } = listing;
  for (const entry of entries) entry.path = join(path, entry.name);
  const [name, saved] = [nameOf(path) || top, listing.snapshot && locateSnapshot(path)];
  const empty = placeholder("folder", "This folder is empty", writable && "Drop files here, or use Upload.");
  const { content, update } = entryList(route, { ...listing, total: truncated ? undefined : entries.length }, empty);
  const notes = [
    saved && `This is the snapshot “${shown(saved.name)}” of ${folderLabel(saved.folder)}. It is read-only.`,
    truncated && `This folder is too large to list. These are ${count(entries.length, "item")} of it; search for the others.`,
  ];
  const head = pageHead(breadcrumbs(path, top), ...folderButtons(path, name, listing));
  const banners = notes.map((note) => note && h("p", { class: "banner" }, note));
  return { title: shown(name), content: [head, ...banners, ...content], update, folder: writable ? path : undefined };
}

/**
 * @param {Route} route
 * @param {AbortSignal} signal
 * @param {string} top
 * @returns {Promise<View>}
 */
export async function searchPage(route, signal, top) {
  const [{ path }, q] = [route, route.params.get("q") ?? ""];
  const { entries, truncated } = await get("search", { path, q }, signal);
  const empty = placeholder("search", "No matches", "Search looks at names, in this folder and those below it.");
  const { content, update } = entryList(route, { entries, writable: true, snapshot: locateSnapshot(path) !== null }, empty);
  const title = `“${q}” in ${shown(nameOf(path) || top)}`;
  const everywhere = path !== "/" && h("a", { class: "button", href: href("search", "/", { q }) }, "Search everywhere");
  const note = truncated && h("p", { class: "banner" }, "The search stopped early. Add a word, or search in a smaller folder.");
  return { title, content: [pageHead(title, everywhere), note, ...content], update };
}

/**
 * The page of a link to one file.
 * @param {AbortSignal} signal
 * @returns {Promise<View>}
 */
export async function filePage(signal) {
  // The owner may have renamed the file. A link that is locked again has no name, and `stat` then asks for the password.
  const name = (await get("session", {}, signal)).link?.name ?? "";
  const path = join("/", name);
  const { details, stage } = viewer({ ...(await get("stat", { path }, signal)), path });
  const title = h("div", {}, h("h1", {}, shown(name)), details);
  const save = button({ label: "Download", icon: "download", style: "primary", run: () => downloadFile(path) });
  return { title: shown(name), content: [pageHead(title, save), stage] };
}

/**
 * Uploads what is dropped on the page, and moves rows that are dropped on a folder.
 * @param {() => string | undefined} currentFolder
 */
export function acceptDrops(currentFolder) {
  const unmark = () => document.querySelector(".drop-target")?.classList.remove("drop-target");
  /** @param {DragEvent} event */
  function targetOf({ target, dataTransfer }) {
    const row = target instanceof Element ? target.closest("[data-folder]") : null;
    const folder = row?.getAttribute("data-folder") ?? undefined;
    if (dataTransfer?.types.includes(DRAG_TYPE)) {
      return row && folder && dragged.length && !dragged.some(({ path }) => path === folder) ? { element: row, folder } : null;
    }
    const fallback = currentFolder();
    if (!fallback || !dataTransfer?.types.includes("Files") || document.querySelector("dialog")) return null;
    return { element: row ?? document.querySelector("main"), folder: folder ?? fallback };
  }
  // Without preventDefault, the browser would leave the page for a dropped file.
  addEventListener("dragover", (event) => {
    const target = targetOf(event);
    if (target?.element !== document.querySelector(".drop-target")) unmark();
    target?.element?.classList.add("drop-target");
    if (target || event.dataTransfer?.types.includes("Files")) event.preventDefault();
    if (!target && event.dataTransfer?.types.includes("Files")) event.dataTransfer.dropEffect = "none";
  });
  addEventListener("dragleave", (event) => event.relatedTarget || unmark());
  addEventListener("drop", (event) => {
    const [target, data] = [targetOf(event), event.dataTransfer];
    unmark();
    if (!target || !data) return;
    event.preventDefault();
    attempt(() => (data.types.includes(DRAG_TYPE) ? moveInto(dragged, target.folder) : uploadDropped(data, target.folder)));
  });
}
