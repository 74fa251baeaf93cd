// Shows a file over the page. The file is named in the URL, so Back closes the preview and a link opens it.

import { downloadFile } from "./actions.js";
import { interpret, offline, url } from "./api.js";
import { present } from "./dialogs.js";
import { button, explain, fill, h, placeholder } from "./dom.js";
import { date, shown, size, typeOf } from "./format.js";
import { withPreview } from "./route.js";

/** @typedef {import("./format.js").Entry} Entry */

/** The most bytes of a text that are shown. */
const TEXT_MAX = 512 * 1024;

/** @param {Entry} entry */
const unsupported = (entry) => placeholder(typeOf(entry), "No preview for this file", "Download it to open it.");

/**
 * Shows the start of a file as text, unless it is binary.
 * @param {Entry} entry
 */
async function readText(entry) {
  if (entry.size === 0) return [placeholder("text", "This file is empty")];
  const headers = { Range: `bytes=0-${TEXT_MAX - 1}` };
  const response = await fetch(url("file", { path: entry.path }), { headers }).catch(() => Promise.reject(offline()));
  if (!response.ok) interpret(response.status, await response.text());
  const bytes = new Uint8Array(await response.arrayBuffer());
  const text = new TextDecoder().decode(bytes, { stream: true });
  if (bytes.includes(0) || (typeOf(entry) !== "text" && text.includes("\uFFFD"))) return [unsupported(entry)];
  const note = entry.size > TEXT_MAX && h("p", { class: "banner" }, `These are the first ${size(TEXT_MAX)}.`);
  return [h("div", { class: "document" }, note, h("pre", { tabindex: 0, role: "region", "aria-label": "Contents" }, text))];
}

/**
 * Returns an element that shows a file's contents.
 * @param {Entry} entry
 */
export function viewer(entry) {
  const [stage, type, src] = [h("div", { class: "stage" }), typeOf(entry), url("file", { path: entry.path })];
  if (type === "image" || type === "audio" || type === "video") {
    const media = type === "image" ? h("img", { src, alt: shown(entry.name) }) : h(type, { src, controls: true, preload: "metadata" });
    media.addEventListener("error", () => fill(stage, unsupported(entry)));
    return fill(stage, media);
  }
  if (type === "pdf") {
    // The browser's own viewer shows it, outside this page and under the file's sandboxing policy.
    const open = h("a", { class: "button primary", href: src, target: "_blank", rel: "noopener noreferrer" }, "Open in a new tab");
    return fill(stage, placeholder("pdf", "PDF document", open));
  }
  readText(entry).then(
    (content) => fill(stage, ...content),
    (error) => fill(stage, placeholder("warning", "Cannot show this file", explain(error))),
  );
  return stage;
}

/** @type {HTMLDialogElement | null} */
let open = null;

export function closePreview() {
  const dialog = open;
  open = null;
  dialog?.close();
}

/**
 * @param {Entry[]} files
 * @param {number} index
 * @param {(entry: Entry) => string} idOf Returns the name of a file in the URL.
 * @param {boolean} isPushed Whether the previous history entry is the page below.
 */
export function showPreview(files, index, idOf, isPushed) {
  const entry = files[index];
  /** @param {number} step */
  const go = (step) => files[index + step] && location.replace(withPreview(idOf(files[index + step])));
  const isNew = !open;
  const dialog = (open ??= h("dialog", { class: "preview", tabindex: -1 }));
  const previous = button({ label: "Previous file", icon: "left", style: "quiet compact", run: () => go(-1) });
  const next = button({ label: "Next file", icon: "right", style: "quiet compact", run: () => go(1) });
  [previous.disabled, next.disabled] = [index === 0, index === files.length - 1];
  const title = h("div", {}, h("h2", {}, shown(entry.name)), h("small", {}, `${size(entry.size)} · ${date(entry.modified)}`));
  const save = button({ label: "Download", icon: "download", run: () => downloadFile(entry.path) });
  const close = button({ label: "Close preview", icon: "close", style: "quiet compact", run: () => dialog.close() });
  const focused = dialog.querySelector("header :focus")?.getAttribute("title");
  fill(dialog, h("header", {}, close, title, previous, next, save), viewer(entry));
  dialog.setAttribute("aria-label", shown(entry.name));
  dialog.onkeydown = (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (step && !event.altKey && !(event.target instanceof HTMLMediaElement)) go(step);
  };
  if (!isNew) return ([previous, next].find((it) => it.title === focused && !it.disabled) ?? close).focus();
  present(dialog).then(() => {
    if (open !== dialog) return;
    open = null;
    if (isPushed) history.back();
    else location.replace(withPreview(null));
  });
}
