// Formats numbers and names as text.

const COUNT = new Intl.NumberFormat("en-US");
const LOCAL_TIME = new Intl.DateTimeFormat("sv-SE", { dateStyle: "short", timeStyle: "medium" });
/** @type {Record<string, string>} */
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/**
 * Escapes control characters and bidirectional overrides, which could disguise a name.
 * @param {string | number} text
 */
export function printable(text) {
  return String(text).replace(/[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu, (char) =>
    ESCAPES[char] ?? `\\u{${char.charCodeAt(0).toString(16)}}`);
}

/** @param {number} count */
export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  while (count >= 1024 && unit + 1 < units.length) { count /= 1024; unit += 1; }
  // Rounds down, as `dfs status` does.
  return `${unit > 0 && count < 100 ? (Math.floor(count * 10) / 10).toFixed(1) : Math.floor(count)} ${units[unit]}`;
}

/** @param {number} ms */
export function duration(ms) {
  const s = Math.floor(ms / 1000);
  if (s < 1) return `${ms} ms`;
  if (s < 60) return `${s} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min ${s % 60} s`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor(s % 3600 / 60)} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor(s % 86400 / 3600)} h`;
}

/** @param {number} value */
const rounded = (value) => value >= 100 ? Math.round(value) : Number(value.toPrecision(3));

/** @param {number} us */
export const latency = (us) => us < 1e6 ? `${rounded(us / 1000)} ms` : `${rounded(us / 1e6)} s`;

/** @param {number} perSecond */
export const rate = (perSecond) =>
  perSecond < 1e9 ? `${rounded(Math.round(perSecond / 1e4) / 100)} MB/s` : `${rounded(perSecond / 1e9)} GB/s`;

/** @param {number} value */
export const count = (value) => COUNT.format(value);

/**
 * Formats a count with a noun whose plural ends in "s".
 * @param {number} value
 * @param {string} noun
 */
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {string} text */
export const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;

/**
 * Formats Unix milliseconds as YYYY-MM-DD HH:MM:SS in the browser's time zone.
 * @param {number} ms
 */
export const localTime = (ms) => LOCAL_TIME.format(ms);
