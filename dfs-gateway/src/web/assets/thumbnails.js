// Loads the thumbnails of the rows that are in the document, a few at a time.

import { url } from "./api.js";
import { h } from "./dom.js";

/** @typedef {import("./format.js").Entry} Entry */

/** Browsers open six connections to a server. The others stay free for the user's next action. */
const LOADS_MAX = 3;

/** @type {{holder: Element, entry: Entry}[]} */
let waiting = [];
let loads = 0;

/** @param {Entry} entry */
export const hasThumbnail = ({ kind, name }) => kind === "file" && /\.(apng|gif|jpe?g|png|webp)$/i.test(name);

function loadNext() {
  waiting = waiting.filter(({ holder }) => holder.isConnected);
  for (const { holder, entry } of waiting.splice(0, LOADS_MAX - loads)) {
    // The version keeps the browser from showing a replaced picture from its memory.
    const image = h("img", { alt: "", draggable: "false", src: url("thumbnail", { path: entry.path, v: entry.version ?? "" }) });
    const finish = () => (loads--, loadNext());
    loads++;
    image.addEventListener("load", () => (holder.replaceChildren(image), finish()));
    image.addEventListener("error", finish);
  }
}

/**
 * Replaces the icon in `holder` with the entry's thumbnail, if it has one.
 * @param {Element} holder
 * @param {Entry} entry
 */
export function showThumbnail(holder, entry) {
  if (!hasThumbnail(entry)) return;
  waiting.push({ holder, entry });
  // The row is in the document by then.
  queueMicrotask(loadNext);
}
