// Creates, lists, shows and revokes share links.

import { get, post, remove } from "./api.js";
import { ask, inform } from "./dialogs.js";
import { button, field, h, pageHead, placeholder, toast } from "./dom.js";
import { count, date, folderLabel, nameOf, parentOf, size, subject, typeOf } from "./format.js";
import { Grid } from "./grid.js";
import { forEach } from "./progress.js";
import { href } from "./route.js";
import { storedBytes } from "./transfer.js";
import { findInterrupted } from "./uploads.js";

/** @typedef {{id: string, url: string | null, path: string | null, name: string, folder: boolean, upload: boolean, password: boolean, expires: number}} Link */

const LIFETIMES = { "1 hour": 1, "1 day": 24, "7 days": 7 * 24, "30 days": 30 * 24, "1 year": 365 * 24 };
const UPLOADS_WAIT_MS = 5000;

/** @param {Link} link */
const rights = ({ upload, password }) => (upload ? "View and upload" : "View") + (password ? ", with password" : "");

/**
 * @param {string} title
 * @param {Link} link
 */
function showAddress(title, { url, expires }) {
  if (url === null) {
    inform(title, h("p", {}, "An earlier release created this link and kept only its hash. It still works, but cannot be shown. Create a new link instead."));
    return;
  }
  const address = h("input", { readonly: true, value: url, "aria-label": "Link" });
  async function copy() {
    address.select();
    // Browsers have the clipboard API only for HTTPS and loopback addresses.
    if (navigator.clipboard) await navigator.clipboard.writeText(address.value);
    else if (!document.execCommand("copy")) throw new Error("the browser refused to copy; copy the selected link yourself");
    toast("Copied the link.");
  }
  const note = `It works until ${date(expires * 1000)}. You can copy it again under Shared links.`;
  const line = h("div", { class: "line" }, address, button({ label: "Copy", icon: "copy", style: "primary labelled", run: copy }));
  inform(title, h("p", {}, note), line);
  address.select();
}

/** @param {Pick<import("./format.js").Entry, "name" | "path" | "kind">} entry */
export async function share(entry) {
  const { path, kind } = entry;
  const lifetimes = Object.entries(LIFETIMES).map(([label, hours]) => h("option", { value: hours * 3600, selected: label === "7 days" }, label));
  const lifetime = h("select", {}, ...lifetimes);
  const password = h("input", { type: "password", minlength: 8, autocomplete: "new-password" });
  const upload = h("input", { type: "checkbox" });
  const note =
    kind === "folder"
      ? "Anyone with the link can view and download everything in this folder."
      : "Anyone with the link can view and download this file, and any newer file that replaces it.";
  /** @type {Link | undefined} */
  let link;
  await ask({
    title: `Share ${subject([entry])}`,
    confirm: "Create link",
    fields: [
      h("p", {}, note),
      field("Expires after", lifetime),
      field("Password (optional)", password),
      kind === "folder" && field("Let visitors add files", upload),
    ],
    async submit() {
      const terms = { expires_in: Number(lifetime.value), password: password.value || null, upload: upload.checked };
      link = await post("links", { path, ...terms });
    },
  });
  if (link) showAddress("Your link is ready", link);
}

/** @param {Link[]} links */
async function revoke(links) {
  const title = links.length === 1 ? `Revoke the link to ${subject(links)}?` : `Revoke ${count(links.length, "link")}?`;
  if (await ask({ title, fields: [h("p", {}, "Visitors lose access at once, and their unfinished uploads are discarded. Your files stay.")], confirm: "Revoke", danger: true })) {
    await forEach(links, "Revoking", ({ id }) => remove("links", { id }), (done) => `Revoked ${count(done.length, "link")}.`);
    await findInterrupted();
  }
}

/**
 * @param {import("./route.js").Route} _route
 * @param {AbortSignal} signal
 * @returns {Promise<import("./route.js").View>}
 */
export async function linksPage(_route, signal) {
  /** @type {{links: Link[]}} */
  const { links } = await get("links", {}, signal);
  // A visitor can start thousands of uploads, which must not keep the owner from revoking the link.
  const { uploads: staged = [] } = await get("uploads", {}, AbortSignal.timeout(UPLOADS_WAIT_MS)).catch(() => ({}));
  const uploads = Map.groupBy(staged, ({ link }) => link);
  /** @param {Link} link */
  function access(link) {
    const bytes = uploads.get(link.id)?.reduce((sum, staged) => sum + storedBytes(staged), 0);
    return rights(link) + (bytes ? `; ${size(bytes)} unfinished` : "");
  }
  const place = (/** @type {Link} */ { path }) => (path === null ? "Deleted or inaccessible" : folderLabel(parentOf(path)));
  const grid = new Grid({
    label: "Shared links",
    place: href("links"),
    rows: links.map((link) => ({ ...link, name: nameOf(link.path ?? "") || link.name })),
    columns: [
      { label: "Folder", text: place, order: place },
      { label: "Access", text: access, order: rights },
      { label: "Expires", text: (link) => date(link.expires * 1000), order: (link) => link.expires },
    ],
    key: (link) => link.id,
    icon: ({ name, folder, path }) => (path === null ? "other" : typeOf({ name, kind: folder ? "folder" : "file" })),
    href({ path, folder }) {
      if (path === null) return undefined;
      return folder ? href("files", path) : href("files", parentOf(path), { preview: nameOf(path) });
    },
    actions(some) {
      /** @type {import("./dom.js").Action[]} */
      const actions = [{ label: "Revoke", icon: "close", key: "Delete", style: "danger labelled", run: () => revoke(some) }];
      const show = () => showAddress(`Link to ${subject(some)}`, some[0]);
      if (some.length === 1) actions.unshift({ label: "Copy link", icon: "copy", style: "labelled", run: show });
      return actions;
    },
    empty: placeholder("link", "No shared links", "Select a file or folder, and choose Share."),
  });
  return { title: "Shared links", content: [pageHead("Shared links"), ...grid.content] };
}
