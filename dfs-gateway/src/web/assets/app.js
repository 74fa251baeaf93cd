// Starts the application, and shows the page that the URL names.

import { accountMenu, loginPage, logo, showKeys } from "./account.js";
import { actAs, get, hasCode, isVisitor } from "./api.js";
import { attempt, button, explain, fill, focusContent, h, pageHead, placeholder, whenSlow } from "./dom.js";
import { acceptDrops, filePage, folderPage, searchPage } from "./files.js";
import { date, parentOf, size } from "./format.js";
import { icon } from "./icons.js";
import { linksPage } from "./links.js";
import { closePreview } from "./preview.js";
import { isWorking } from "./progress.js";
import { current, href, withPreview } from "./route.js";
import { snapshotsPage } from "./snapshots.js";
import { trashPage } from "./trash.js";
import { findInterrupted, isUploading, panel } from "./uploads.js";

/** @typedef {import("./route.js").View} View */
/** @typedef {{name: string, folder: boolean, owner: string, upload: boolean, expires: number}} Link */

const SECTIONS = /** @type {const} */ ([
  ["files", "Files", "folder"],
  ["links", "Shared links", "link"],
  ["snapshots", "Snapshots", "snapshot"],
  ["trash", "Trash", "trash"],
]);
const PAGES = new Map(Object.entries({ search: searchPage, ...(!isVisitor && { links: linksPage, snapshots: snapshotsPage, trash: trashPage }) }));

const app = /** @type {HTMLElement} */ (document.getElementById("app"));
const main = h("main", { tabindex: -1 });
const search = h("input", { type: "search", placeholder: "Search by name", "aria-label": "Search by name", maxlength: 80 });
const quota = h("div", { class: "quota" });
const tabs = SECTIONS.map(([page, label, name]) => h("a", { href: href(page) }, icon(name), h("span", {}, label)));

/** @type {{user?: string | null, link?: Link | null}} */
let session = {};
/** @type {View | undefined} */
let view;
/** The address of the page that is shown, without its preview. */
let shownPlace = "";
let loading = new AbortController();
/** Whether the files have changed since the current load began. */
let isStale = false;

/**
 * Shows the tightest quota in a folder. Without any, shows the usage of the top folder.
 * @param {string} path
 * @param {AbortSignal} signal
 * @returns {Promise<unknown>}
 */
async function showQuota(path, signal) {
  const space = await get("space", { path }, signal).catch(() => null);
  if (signal.aborted) return;
  if (!space?.quota && path !== "/") return showQuota("/", signal);
  if (!space) return fill(quota);
  const { used, kind, limit = Infinity } = space.quota ?? space;
  if (used === null) return fill(quota, h("small", {}, `${size(space.available)} free`));
  const total = Math.min(limit, used + space.available);
  quota.classList.toggle("full", space.available < used / 9);
  const text = `${size(used)} of ${size(total)} used${kind === "group" ? " by your group" : ""}`;
  return fill(quota, h("progress", { max: total || 1, value: used, "aria-label": "Storage used" }), h("small", {}, text));
}

const waiting = () => placeholder("warning", "The server is slow to respond", "This page opens as soon as it does.");

/**
 * @param {unknown} error
 * @returns {View}
 */
function failure(error) {
  const isFolder = current().page === "files";
  let [title, detail] = ["Cannot open this page", explain(error)];
  if (hasCode(error, "link-gone")) title = "This link does not work";
  if (isFolder && hasCode(error, "not-found")) [title, detail] = ["This folder does not exist", "It may have been moved or deleted."];
  const again = button({ label: "Try again", run: () => (main.isConnected ? render() : start()) });
  const top = current().path !== "/" && h("a", { href: href("files") }, "Go to the top folder");
  return { title, content: [pageHead(h("div")), placeholder("warning", title, detail, !hasCode(error, "link-gone") && again, top)] };
}

/** Loads the current page and shows it. The previous one stays until then. */
async function render() {
  if (!main.isConnected) return;
  loading.abort();
  isStale = false;
  const { signal } = (loading = new AbortController());
  const [route, place, { link }] = [current(), withPreview(null), session];
  const page = PAGES.get(route.page) ?? folderPage;
  main.setAttribute("aria-busy", "true");
  const pending = link?.folder === false ? filePage(signal) : page(route, signal, link?.name ?? "Files");
  const loaded = await whenSlow(pending, () => main.hasChildNodes() || fill(main, waiting())).catch(failure);
  if (signal.aborted || place !== withPreview(null)) return;

  const [isReload, focused] = [place === shownPlace, document.activeElement];
  const focusedTitle = isReload && main.contains(focused) && focused?.getAttribute("title");
  if (!isReload) {
    closePreview();
    search.value = route.params.get("q") ?? "";
  }
  [view, shownPlace] = [loaded, place];
  document.title = `${view.title} – dfs`;
  fill(main, ...view.content).removeAttribute("aria-busy");
  SECTIONS.forEach(([name], at) => (tabs[at].ariaCurrent = name === (page === folderPage || page === searchPage ? "files" : route.page) ? "page" : null));
  if (!document.querySelector("dialog[open]") && (!isReload || document.activeElement === document.body || focused === main)) {
    const same = [...main.querySelectorAll("button")].find((it) => focusedTitle && it.title === focusedTitle && !it.closest(".selection"));
    if (same) same.focus();
    else focusContent();
  }
  if (!isReload || !document.querySelector("dialog.preview")) view.update?.(current());
  if (isStale) render();
  else if (!isVisitor) showQuota(view.folder ?? "/", signal);
}

/** Loads the page again. A load in progress finishes first, so that frequent changes cannot starve a slow one. */
function reload() {
  if (main.hasAttribute("aria-busy")) isStale = true;
  else render();
}

/** Returns the frame around the pages. */
function frame() {
  const { user, link } = session;
  const finder = h("form", { class: "search", role: "search" }, icon("search"), search);
  finder.addEventListener("submit", (event) => {
    event.preventDefault();
    const [{ page, path }, q] = [current(), search.value.trim()];
    const folder = page === "files" || page === "search" ? path : "/";
    location.hash = q ? href("search", folder, { q }) : href("files", folder);
  });
  const skip = button({ label: "Skip to the list", style: "skip", run: focusContent });
  const brand = h("a", { class: "brand", href: href("files"), "aria-label": "dfs: top folder" }, logo(), h("span", {}, "dfs"));
  const about = link && h("small", { class: "about" }, `Shared by ${link.owner} until ${date(link.expires * 1000)}`);
  const header = h("header", { class: "top" }, skip, brand, link?.folder !== false && finder, about, user && accountMenu(user));
  const side = user && h("aside", {}, h("nav", { "aria-label": "Sections" }, ...tabs), quota);
  return h("div", { class: "frame" }, header, side, main, panel);
}

function showLogin() {
  if (app.querySelector(".card form")) return;
  closePreview();
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  document.title = "Log in – dfs";
  fill(app, loginPage(start)).querySelector("input")?.focus();
}

async function start() {
  const previous = session.user;
  try {
    session = await whenSlow(get("session"), () => fill(app, h("main", { class: "card" }, waiting())));
  } catch (error) {
    // The account's root is unusable. Logging in again explains that, and lets the user choose another account.
    if (hasCode(error, "denied")) return showLogin();
    fill(app, h("main", { class: "card" }, ...failure(error).content));
    return;
  }
  if (!session.user && !session.link) return showLogin();
  // The uploads of the previous user must not continue in another account.
  if (previous && previous !== session.user) return location.reload();
  actAs(session.user);
  shownPlace = "";
  fill(app, frame());
  fill(main);
  await render();
  if (session.user || session.link?.upload) await attempt(findInterrupted);
}

addEventListener("hashchange", () => (withPreview(null) === shownPlace && !main.hasAttribute("aria-busy") ? view?.update?.(current()) : render()));
addEventListener("refresh", reload);
addEventListener("logged-out", showLogin);
addEventListener("beforeunload", (event) => (isUploading() || isWorking()) && event.preventDefault());
// Other clients may have changed the folder meanwhile.
document.addEventListener("visibilitychange", () => !document.hidden && session.link?.folder !== false && reload());
addEventListener("pointerdown", () => document.body.classList.remove("keyboard"));
addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof HTMLInputElement && event.target.type !== "checkbox";
  // A phone's keyboard types too, but does not move the list's cursor.
  if (!isTyping || event.key === "Tab") document.body.classList.add("keyboard");
  if (isTyping || event.altKey || !main.isConnected || document.querySelector("dialog[open]")) return;
  if (event.ctrlKey || event.metaKey) {
    const undo = [...document.querySelectorAll("#toasts [aria-keyshortcuts='Control+Z']")].pop();
    if (event.key === "z" && !event.repeat && undo instanceof HTMLElement) undo.click();
    return;
  }
  const { page, path } = current();
  if (event.key === "/") search.focus();
  else if (event.key === "?") showKeys();
  else if (event.key === "Backspace" && page === "files") location.hash = href("files", parentOf(path).replace(/\/\.snapshots$/, "") || "/");
  else return;
  event.preventDefault();
});
acceptDrops(() => (main.isConnected ? view?.folder : undefined));
start();
