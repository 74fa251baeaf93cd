// Starts downloads. A browser does not show the reason of a refused download, so each is tried with a request first.

import { hasCode, identity, interpret, offline, request, url } from "./api.js";
import { h, toast, whenSlow } from "./dom.js";
import { nameOf, shown } from "./format.js";
import { refresh } from "./route.js";

/** @typedef {import("./format.js").Entry} Entry */

/**
 * Returns a file's first bytes.
 * @param {string} path
 * @param {number} length
 */
export async function readStart(path, length) {
  const headers = { ...identity(), Range: `bytes=0-${length - 1}` };
  const response = await fetch(url("file", { path }), { headers, cache: "no-store" }).catch(() => Promise.reject(offline()));
  // An empty file has no range.
  if (response.status === 416) return new Uint8Array();
  if (!response.ok) interpret(response.status, await response.text());
  const broken = () => Promise.reject(new Error("the file's data did not arrive; the connection or the storage cluster has failed"));
  return new Uint8Array(await response.arrayBuffer().catch(broken));
}

/**
 * Waits for the trial of a download. If the page is out of date, loads it again.
 * @param {string} what
 * @param {Promise<unknown>} trial
 * @param {string} source Names what can be missing.
 */
async function check(what, trial, source = "it") {
  try {
    await whenSlow(trial, () => toast("The download has not started yet. Still waiting for the server…"));
  } catch (error) {
    const isMissing = hasCode(error, "not-found");
    if (isMissing || hasCode(error, "link-gone")) refresh();
    const reason = isMissing ? `${source} was renamed, moved or deleted` : /** @type {Error} */ (error).message;
    throw new Error(`cannot download ${what}: ${reason}`, { cause: error });
  }
}

/** @param {string} path */
export async function downloadFile(path) {
  await check(`“${shown(nameOf(path))}”`, readStart(path, 1));
  h("a", { href: url("file", { path, download: true }), download: true }).click();
}

/**
 * Downloads a folder, or some of the entries below it, as a ZIP archive.
 * @param {string} folder
 * @param {Entry[]} entries
 */
export async function downloadArchive(folder, entries = []) {
  const names = entries.map((entry) => entry.path.slice(folder.length)).join("\0");
  const fields = { path: folder, names, utc_offset: String(-new Date().getTimezoneOffset()) };
  const trial = request(url("zip"), { method: "POST", body: new URLSearchParams({ ...fields, check: "true" }) });
  await check("the archive", trial, entries.length ? "a selected item" : "the folder");
  // Forms rewrite line breaks in names, and links do not. Links are limited in length.
  const address = url("zip", fields);
  if (address.length < 4000) return h("a", { href: address, download: true }).click();
  const inputs = Object.entries(fields).map(([name, value]) => h("input", { type: "hidden", name, value }));
  const form = document.body.appendChild(h("form", { method: "post", action: url("zip"), hidden: true }, ...inputs));
  form.submit();
  form.remove();
}

/**
 * @param {string} folder
 * @param {Entry[]} entries
 */
export function download(folder, entries) {
  if (entries.length > 1) return downloadArchive(folder, entries);
  return entries[0].kind === "folder" ? downloadArchive(entries[0].path) : downloadFile(entries[0].path);
}
