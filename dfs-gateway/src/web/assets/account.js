// The login form, and the menu of the user who is logged in.

import { isVisitor, post, remove } from "./api.js";
import { ask, inform, menuButton } from "./dialogs.js";
import { explain, field, form, h, toast } from "./dom.js";
import { clear, isUploading } from "./uploads.js";

const KEYS = [
  ["↑ ↓ Home End", "Move in the list"],
  ["Letters", "Go to a name"],
  ["Enter", "Open"],
  ["Backspace", "Go to the parent folder"],
  ["Space", "Select"],
  ["Shift+↑ ↓", "Select a range"],
  ["Ctrl+A", "Select all"],
  ["Shift+F10", "Show all actions"],
  ["F2", "Rename"],
  ["Delete", "Delete"],
  ["Ctrl+Z", "Undo the deletion that was just reported"],
  ["/", "Search"],
  ["← →", "Go to the previous or next file, in the grid or a preview"],
  ["Escape", "Close, or clear the selection"],
];

/** Why a page that was in use shows the login form. */
let reason = "";
addEventListener("logged-out", (event) => (reason = explain(/** @type {CustomEvent} */ (event).detail)));

export const logo = () => h("img", { class: "logo", src: "/assets/icon.svg", alt: "" });

/** @param {string} autocomplete */
const passwordInput = (autocomplete) => h("input", { type: "password", required: true, autocomplete });

/**
 * Returns the form that asks for an account's or a link's password.
 * @param {() => Promise<void>} entered
 */
export function loginPage(entered) {
  const name = h("input", { required: true, autocomplete: "username", autocapitalize: "off", spellcheck: "false" });
  const password = passwordInput("current-password");
  const submit = h("button", { class: "primary" }, isVisitor ? "Open" : "Log in");
  const content = form([!isVisitor && field("Name", name), field("Password", password)], [submit], async () => {
    password.select();
    await post("session", { name: name.value.trim(), password: password.value });
    await entered();
  });
  const title = isVisitor ? "This link has a password" : "Log in to dfs";
  const note = reason && h("p", {}, reason, isUploading() && " Your uploads continue when you are back in.");
  return h("main", { class: "card" }, logo(), h("h1", {}, title), note, content);
}

async function changePassword() {
  const [current, next, again] = ["current-password", "new-password", "new-password"].map(passwordInput);
  next.minLength = 8;
  const note = h("p", {}, "This logs you out on all other devices.");
  const changed = await ask({
    title: "Change password",
    confirm: "Change password",
    fields: [note, field("Current password", current), field("New password", next), field("Repeat the new password", again)],
    submit() {
      if (next.value !== again.value) throw new Error("the new passwords differ");
      return post("password", { current: current.value, new: next.value });
    },
  });
  if (changed) toast("Changed your password.");
}

export function showKeys() {
  const rows = KEYS.flatMap(([keys, meaning]) => [h("dt", {}, h("kbd", {}, keys)), h("dd", {}, meaning)]);
  inform("Keyboard shortcuts", h("dl", { class: "keys" }, ...rows));
}

async function logOut() {
  const fields = [h("p", {}, "Your uploads have not finished.")];
  if (isUploading() && !(await ask({ title: "Log out?", fields, confirm: "Log out", danger: true }))) return;
  await remove("session");
  clear();
  // A new page forgets the names that this one has seen.
  location.assign("/");
}

/** @param {string} name */
export function accountMenu(name) {
  return menuButton({ label: name, icon: "user", style: "quiet account" }, [
    { label: "Change password", icon: "key", run: changePassword },
    { label: "Keyboard shortcuts", icon: "keyboard", run: showKeys },
    { label: "Log out", icon: "logout", run: logOut },
  ]);
}
