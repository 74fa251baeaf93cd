// What the page shows without updates: which master it has lost, and links to the pages of the other masters.

import { byId, make, setText, update, withAttributes } from "./dom.js";
import { localTime } from "./format.js";
import { showVerdict } from "./verdict.js";

// A link logs in for 5 minutes, and only this master can issue it.
const RENEW_MS = 20_000;

let source = "the master";
let updatedMs = 0;
/** The time of the last request for links, and the members at that time. */
let requested = { atMs: 0, members: "" };

async function fetchLinks() {
  const response = await fetch("/links");
  if (!response.ok) return;
  /** @type {{name: string, url: string | null}[]} */
  const masters = await response.json();
  update(byId("master-links"), masters.map(({ name, url }) => make("li", url === null
    ? `${name} has no admin port that other hosts are known to reach`
    : withAttributes(make("a", `Continue on ${name}`), { href: url }))));
  byId("other-masters").hidden = masters.length === 0;
}

/**
 * Prepares for the loss of the master that has sent an update.
 * @param {{me: number, leader: number | null, masters: {id: number, name: string, up: boolean | null, admin: unknown}[]} | null} group
 * @param {string | null} [via] The follower that relays the leader's report.
 */
export function noteUpdate(group, via) {
  updatedMs = Date.now();
  const name = via ?? group?.masters.find(({ id }) => id === group.me)?.name;
  source = name ? `${name}, ${!via && group?.leader === group?.me ? "the last known leader" : "which serves this page"}` : "the master";
  const members = JSON.stringify(group?.masters.map(({ id, up, admin }) => [id, up, admin]) ?? []);
  if (members === requested.members && updatedMs - requested.atMs < RENEW_MS) return;
  requested = { atMs: updatedMs, members };
  // After a failure, the earlier links stay until the next renewal.
  fetchLinks().catch(() => null);
}

/** @param {boolean} isShown */
function showOldData(isShown) {
  document.body.classList.toggle("shows-old", isShown);
  setText(byId("old-data"), `${isShown ? "Hide" : "Show"} the old data from ${localTime(updatedMs)}`);
  byId("old-data").hidden = updatedMs === 0;
}

/** @param {string} problem */
export function showLost(problem) {
  showVerdict("lost", `no updates from ${source}: ${problem}. The state of the cluster is unknown`);
  if (!document.body.classList.contains("stale")) showOldData(false);
}

byId("old-data").addEventListener("click", () => showOldData(!document.body.classList.contains("shows-old")));
