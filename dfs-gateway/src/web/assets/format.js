// Formats sizes, times and names, and takes paths apart.

/** @typedef {{name: string, path: string, kind: "file" | "folder" | "other", size: number, items?: number, modified: number, version?: string, symlink?: boolean}} Entry */

const DATE = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" });
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
const TYPES = /** @type {const} */ ({
  image: "apng avif bmp gif ico jpeg jpg png svg webp",
  audio: "aac flac m4a mp3 oga ogg opus wav",
  video: "m4v mkv mov mp4 ogv webm",
  pdf: "pdf",
  text: "c cfg conf cpp css csv go h html ini java js json log md py rs rst sh sql tex toml ts tsv txt xml yaml yml",
});
const TYPE_OF = new Map(
  Object.entries(TYPES).flatMap(([type, list]) => list.split(" ").map((it) => [it, /** @type {keyof typeof TYPES} */ (type)])),
);

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(UNITS.length - 1, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  const value = bytes / 1024 ** power;
  return `${value.toLocaleString(undefined, { maximumFractionDigits: value < 100 ? 1 : 0 })}\u00A0${UNITS[power]}`;
}

/** @param {number} ms Milliseconds since 1970. */
export function date(ms) {
  return ms === 0 || Number.isNaN(new Date(ms).getTime()) ? "" : DATE.format(ms);
}

/**
 * @param {number} number
 * @param {string} noun
 */
export function count(number, noun) {
  return `${number.toLocaleString()} ${noun}${number === 1 ? "" : "s"}`;
}

/** @param {number} seconds */
export function span(seconds) {
  if (seconds >= 2 * 86400) return count(Math.round(seconds / 86400), "day");
  if (seconds >= 3600) return count(Math.round(seconds / 3600), "hour");
  return seconds >= 60 ? count(Math.round(seconds / 60), "minute") : count(Math.round(seconds), "second");
}

/**
 * Returns a name for display. Bytes that are not UTF-8, control characters and changes of the writing direction, which
 * can disguise an extension, become the replacement character.
 * @param {string} name
 */
export function shown(name) {
  return name.replace(/[\p{Cc}\u202A-\u202E\u2066-\u2069\u{10FF80}-\u{10FFFF}]/gu, "\uFFFD");
}

/**
 * Removes the differences of case and of Unicode normal form, for comparing a name with typed text.
 * @param {string} text
 */
export const fold = (text) => text.toLowerCase().normalize();

/**
 * Names one item, or counts several.
 * @param {{name: string}[]} items
 */
export function subject(items) {
  return items.length === 1 ? `“${shown(items[0].name)}”` : count(items.length, "item");
}

/**
 * Returns the type that decides an entry's icon and preview.
 * @param {Pick<Entry, "name" | "kind">} entry
 */
export function typeOf({ name, kind }) {
  if (kind !== "file") return kind;
  return (name.includes(".") && TYPE_OF.get(name.slice(name.lastIndexOf(".") + 1).toLowerCase())) || "file";
}

/**
 * @param {string} folder
 * @param {string} name
 */
export const join = (folder, name) => (folder === "/" ? `/${name}` : `${folder}/${name}`);
/** @param {string} path */
export const parentOf = (path) => path.slice(0, path.lastIndexOf("/")) || "/";
/** @param {string} path */
export const nameOf = (path) => path.slice(path.lastIndexOf("/") + 1);
/** @param {string} path */
export const folderLabel = (path) => (path === "/" ? "Files" : shown(path.slice(1)));
