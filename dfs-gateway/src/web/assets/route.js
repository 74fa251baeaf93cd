// The address of each page is in the URL's fragment: `#/PAGE/PATH?PARAMETERS`.

/** @typedef {{page: string, path: string, params: URLSearchParams}} Route */
/**
 * @typedef {object} View
 * @property {string} title
 * @property {import("./dom.js").Child[]} content
 * @property {(route: Route) => void} [update] Runs once the page is shown, and when only its preview changes.
 * @property {string} [folder] Where dropped files go.
 */

/** @param {string} text */
function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** @returns {Route} */
export function current() {
  const [address, query] = location.hash.slice(1).split("?");
  const [page = "files", ...names] = address.split("/").filter(Boolean).map(decode);
  return { page, path: `/${names.join("/")}`, params: new URLSearchParams(query) };
}

/**
 * @param {string} page
 * @param {string} path
 * @param {Record<string, string>} params
 */
export function href(page, path = "/", params = {}) {
  const query = new URLSearchParams(params).toString();
  return `#/${page}${path.split("/").map(encodeURIComponent).join("/")}${query && "?"}${query}`;
}

/**
 * Returns the current page's address with another file in the preview, or with none.
 * @param {string | null} file
 */
export function withPreview(file) {
  const { page, path, params } = current();
  if (file === null) params.delete("preview");
  else params.set("preview", file);
  return href(page, path, Object.fromEntries(params));
}

/** Loads the current page again. */
export function refresh() {
  dispatchEvent(new Event("refresh"));
}
