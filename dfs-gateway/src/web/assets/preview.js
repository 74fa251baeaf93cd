// Shows a file over the page. The file is named in the URL, so Back closes the preview and a link opens it.

import { get, hasCode, url } from "./api.js";
import { present } from "./dialogs.js";
import { button, explain, fill, h, placeholder } from "./dom.js";
import { downloadFile, readStart } from "./downloads.js";
import { date, shown, size, typeOf } from "./format.js";
import { withPreview } from "./route.js";

/** @typedef {import("./format.js").Entry} Entry */

/** The most bytes of a text that are shown. */
const TEXT_MAX = 512 * 1024;
/** Encodings by their byte order mark. Text without one is taken for UTF-8. */
const ENCODINGS = new Map([[0xfffe, "utf-16le"], [0xfeff, "utf-16be"]]);

/** @param {Entry} entry */
const unsupported = (entry) => placeholder(typeOf(entry), "No preview for this file", "Download it to open it.");

/**
 * Shows the start of a file as text, unless it is binary.
 * @param {Entry} entry
 */
async function readText(entry) {
  const bytes = await readStart(entry.path, TEXT_MAX);
  if (bytes.length === 0) return placeholder("text", "This file is empty");
  const text = new TextDecoder(ENCODINGS.get(bytes[0] * 256 + bytes[1])).decode(bytes, { stream: true });
  if (text.includes("\0") || (typeOf(entry) !== "text" && text.includes("\uFFFD"))) return unsupported(entry);
  const note = entry.size > TEXT_MAX && h("p", { class: "banner" }, `These are the first ${size(TEXT_MAX)}.`);
  return h("div", { class: "document" }, note, h("pre", { tabindex: 0, role: "region", "aria-label": "Contents" }, text));
}

/**
 * Returns the elements that show a file's size and time, and its contents. Both are current, even if the list is not.
 * @param {Entry} listed
 */
export function viewer(listed) {
  const [details, stage, { path }] = [h("small"), h("div", { class: "stage" }), listed];
  const describe = (/** @type {Entry} */ entry) => fill(details, `${size(entry.size)} · ${date(entry.modified)}`);
  /** @param {unknown} error */
  function fail(error) {
    const reason = hasCode(error, "not-found") ? "It was renamed, moved or deleted." : explain(error);
    fill(stage, placeholder("warning", "Cannot show this file", reason));
  }
  async function load() {
    /** @type {Entry} */
    const entry = { ...(await get("stat", { path })), path };
    // The version keeps the browser from showing replaced contents from its memory.
    const [type, src] = [typeOf(entry), url("file", { path, v: entry.version ?? "" })];
    describe(entry);
    if (type === "image" || type === "audio" || type === "video") {
      const media = type === "image" ? h("img", { src, alt: shown(entry.name) }) : h(type, { src, controls: true, preload: "metadata" });
      // The event does not tell an unknown format from a refused request.
      media.addEventListener("error", () => readStart(path, 1).then(() => fill(stage, unsupported(entry)), fail));
      return media;
    }
    if (type !== "pdf") return readText(entry);
    // The browser's own viewer shows it, outside this page and under the file's sandboxing policy.
    const open = h("a", { class: "button primary", href: src, target: "_blank", rel: "noopener noreferrer" }, "Open in a new tab");
    return placeholder("pdf", "PDF document", open);
  }
  describe(listed);
  load().then((content) => fill(stage, content), fail);
  return { details, stage };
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
  const { details, stage } = viewer(entry);
  const title = h("div", {}, h("h2", {}, shown(entry.name)), details);
  const save = button({ label: "Download", icon: "download", run: () => downloadFile(entry.path) });
  const close = button({ label: "Close preview", icon: "close", style: "quiet compact", run: () => dialog.close() });
  const focused = dialog.querySelector("header :focus")?.getAttribute("title");
  fill(dialog, h("header", {}, close, title, previous, next, save), stage);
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
