// The tables of the cluster's members: masters, chunk servers, clients and log mirrors.

import { byId, make, prose, setText, shortened } from "./dom.js";
import { bytes, count, duration, latency, plural, rate } from "./format.js";
import { Table, numberColumn } from "./table.js";

/**
 * @typedef {{path: string, total_bytes: number, free_bytes: number, failed: string | null, stalled: boolean,
 *   slow: boolean, state: string | null}} Disk
 *
 * @typedef {object} Server
 * @property {string} name
 * @property {{tcp: string}} addr
 * @property {[string, string][]} labels
 * @property {string} version
 * @property {boolean} up
 * @property {boolean} removed
 * @property {boolean} removable
 * @property {boolean} waiting
 * @property {boolean} draining
 * @property {number} given_up
 * @property {number | null} maintenance_ms
 * @property {number | null} silent_ms
 * @property {number} utilisation_permille
 * @property {boolean} utilisation_unknown
 * @property {number} queue
 * @property {number} replicas
 * @property {Record<"bytes_in_per_s" | "bytes_out_per_s" | "service_p50_us" | "service_p99_us", number>} traffic
 * @property {Disk[]} disks
 *
 * @typedef {object} Resources
 * @property {number | null} disk_free_bytes
 * @property {number | null} disk_total_bytes
 * @property {boolean} is_disk_full
 * @property {number | null} memory_used_bytes
 * @property {number | null} memory_limit_bytes
 *
 * @typedef {object} Master
 * @property {number} id
 * @property {string} name
 * @property {string} address
 * @property {string} role
 * @property {boolean | null} up
 * @property {number | null} silent_ms
 * @property {number | null} behind
 * @property {boolean} catching_up
 * @property {string} version
 * @property {string | null} trouble
 * @property {Resources | null} [resources]
 *
 * @typedef {{me: number, term: number, serving: boolean, masters: Master[]}} Group
 *
 * @typedef {object} Session
 * @property {string} name
 * @property {string | null} [version]
 * @property {boolean} connected
 * @property {boolean} evicted
 * @property {number} silent_ms
 * @property {number} open_files
 * @property {number} locks
 *
 * @typedef {object} Mirror
 * @property {string} server
 * @property {boolean} up
 * @property {boolean} [is_current]
 * @property {number} index
 * @property {number} behind
 * @property {string | null} trouble
 *
 * @typedef {{text: string, tone: keyof typeof RANKS, note: string}} State
 */

/**
 * @template Report
 * @typedef {Report & {state: State}} WithState
 */

// Problems come first. A state without a tone is unusual but needs no operator.
const RANKS = { bad: 0, warn: 1, "": 2, good: 3 };

/**
 * @param {string} text
 * @param {State["tone"]} tone
 * @returns {State}
 */
const state = (text, tone = "", note = "") => ({ text, tone, note });

/** @param {{state: State}} row */
const rank = (row) => RANKS[row.state.tone];

/** @type {import("./table.js").Column<{state: State}>} */
const STATE_COLUMN = {
  label: "State",
  value: (row) => `${rank(row)} ${row.state.text}`,
  cell: ({ state }) => [make("span", state.text, `state ${state.tone}`), ...state.note ? [prose(state.note, "faint")] : []],
};

/** @param {number} ms */
const ago = (ms) => `${duration(ms)} ago`;

/**
 * Shows free space or memory, with a bar for the used part.
 * @param {number} free
 * @param {number} total
 */
function space(free, total, note = "") {
  // A meter element would make the layout of 1,000 rows slower.
  const bar = make("span", [], "bar");
  bar.style.setProperty("--used", `${total > 0 ? Math.round(100 * (1 - free / total)) : 0}%`);
  return make("div", [bar, `${bytes(free)} free `, make("span", `of ${bytes(total)}${note}`, "faint")], "space");
}

/** @param {Master} master */
function masterState(master) {
  if (master.up === false) return state("down", "bad");
  if (master.resources?.is_disk_full) return state("disk full", "bad", master.trouble ?? "");
  if (master.trouble !== null) return state("fault", "bad", master.trouble);
  if (master.catching_up) return state("catching up", master.role === "learner" ? "" : "warn");
  return master.up ? state("up", "good") : state("unknown");
}

/** @param {Master} master */
function masterDisk({ resources }) {
  return resources?.disk_total_bytes ? space(resources.disk_free_bytes ?? 0, resources.disk_total_bytes) : "–";
}

/** @param {Master} master */
function masterMemory({ resources }) {
  const [used, limit] = [resources?.memory_used_bytes, resources?.memory_limit_bytes];
  if (!used) return "–";
  if (!limit) return `${bytes(used)} used`;
  return space(Math.max(0, limit - used), limit);
}

/** @param {Master} master */
function freeMemory({ resources }) {
  return resources?.memory_limit_bytes ? resources.memory_limit_bytes - (resources.memory_used_bytes ?? 0) : null;
}

/** @type {Table<WithState<Master> & {servesPage: boolean}>} */
const masterTable = new Table("master-table", {
  noun: "master",
  empty: "This master has not received the member list yet.",
  rank,
  columns: [
    {
      label: "Master",
      value: (master) => master.name,
      cell: (master) => [shortened(master.name), shortened(master.address, "faint")],
    },
    STATE_COLUMN,
    {
      label: "Role",
      value: (master) => master.role,
      cell: (master) => [master.role, ...master.servesPage ? [prose("serves this page", "faint")] : []],
    },
    { label: "ID", value: (master) => master.id, cell: (master) => master.id },
    { label: "Version", value: (master) => master.version || null, cell: (master) => prose(master.version || "–") },
    { label: "Disk", value: (master) => master.resources?.disk_free_bytes ?? null, cell: masterDisk },
    { label: "Memory", value: freeMemory, cell: masterMemory },
    numberColumn("Last contact", (master) => master.silent_ms, ago),
    numberColumn("Lag in records", (master) => master.behind),
  ],
});

/**
 * Follows GroupReport::failures_tolerated.
 * @param {Group} group
 */
function tolerance({ masters }) {
  const voters = masters.filter((master) => master.role !== "learner");
  const healthy = voters.filter((master) => master.up && !master.catching_up);
  const spare = Math.max(0, healthy.length - Math.floor(voters.length / 2) - 1);
  return `Voters: ${voters.length}. Failures tolerated: ${spare}.`;
}

/**
 * @param {Group} group
 * @param {string | null} [via] The follower that relays the leader's report.
 */
export function showGroup(group, via) {
  const detail = group.serving ? tolerance(group) : "Only the leader knows the state of every member.";
  setText(byId("masters-note"), `Term ${group.term}. ${detail}`);
  masterTable.show(group.masters.map((master) => ({
    ...master,
    state: masterState(master),
    silent_ms: master.id === group.me ? null : master.silent_ms,
    servesPage: via ? master.name === via : master.id === group.me,
  })));
}

/** @param {{version: string, master_resources?: {id: number, name: string, resources: Resources}[]}} status */
export function showSingleMaster({ version, master_resources: all }) {
  const { id = 1, name = "", resources = undefined } = all?.[0] ?? {};
  const master = {
    id, name: name || "master", address: "", role: "single master", version, resources,
    up: true, silent_ms: null, behind: null, catching_up: false, trouble: null,
  };
  setText(byId("masters-note"), "");
  masterTable.show([{ ...master, state: masterState(master), servesPage: false }]);
}

/**
 * @param {Server} server
 * @param {boolean} onHold
 */
export function serverState(server, onHold) {
  if (server.removed) return state("removed");
  if (server.waiting) return state("waiting", "warn", "master on hold");
  if (!server.up && server.removable && server.given_up === 0) return state("drained", "", "stopped");
  if (!server.up && onHold) return state("no contact", "warn", "master on hold");
  if (server.maintenance_ms !== null) {
    return state("maintenance", "", `${server.up ? "up" : "down"}, ${duration(server.maintenance_ms)} left`);
  }
  if (!server.up) return state("down", "bad", server.silent_ms === null ? "" : `for ${duration(server.silent_ms)}`);
  const activity = server.draining ? server.removable ? "drained" : "draining" : "up";
  if (server.disks.some((disk) => disk.failed !== null)) return state("disk failed", "warn", activity);
  if (server.disks.some((disk) => disk.stalled)) return state("disk stalled", "warn", activity);
  if (server.disks.some((disk) => disk.slow)) return state("disk slow", "warn", activity);
  return state(activity, server.draining ? "" : "good");
}

const eachDisk = /** @type {HTMLInputElement} */ (byId("each-disk"));

/**
 * Sums a figure over the disks that have not failed.
 * @param {Server} server
 * @param {"free_bytes" | "total_bytes"} field
 */
const diskSum = (server, field) => server.disks.reduce((sum, disk) => sum + (disk.failed === null ? disk[field] : 0), 0);

/** @param {Disk} disk */
function diskFault(disk) {
  if (disk.failed !== null) return [prose(`${disk.path} failed: ${disk.failed}`, "bad")];
  if (disk.stalled) return [prose(`${disk.path} is not responding`, "warn")];
  if (disk.state === "draining" || disk.state === "drained") return [prose(`${disk.path} is ${disk.state}`, "faint")];
  return disk.slow ? [prose(`${disk.path} is slow`, "warn")] : [];
}

/** @param {Server} server */
function serverDisks(server) {
  const { disks } = server;
  if (disks.length === 0) return "–";
  if (eachDisk.checked) {
    return disks.flatMap((disk) => [space(disk.free_bytes, disk.total_bytes), shortened(disk.path, "faint"), ...diskFault(disk)]);
  }
  const note = disks.length > 1 ? `, ${plural(disks.length, "disk")}` : "";
  // The disks of a server that has left the cluster need no attention.
  const hasLeft = server.removed || (!server.up && server.removable);
  return [space(diskSum(server, "free_bytes"), diskSum(server, "total_bytes"), note), ...hasLeft ? [] : disks.flatMap(diskFault)];
}

/** @param {Server} server */
const labels = (server) => server.labels.map((label) => label.join("=")).join(" ");

/**
 * Returns a column for a figure that is out of date unless the server is up.
 * @param {string} label
 * @param {(server: Server) => number} value
 * @param {(value: number, server: Server) => string} [format]
 */
const loadColumn = (label, value, format) => numberColumn(label, (server) => server.up ? value(server) : null, format);

/** @type {Table<WithState<Server>>} */
const serverTable = new Table("server-table", {
  noun: "server",
  empty: "No chunk server has registered.",
  rank,
  text: (server) => [server.name, server.addr.tcp, server.state.text, labels(server), server.version].join(" "),
  columns: [
    {
      label: "Server",
      value: (server) => server.name,
      cell: (server) => [shortened(server.name), prose(`${server.addr.tcp} ${labels(server)}`, "faint")],
    },
    STATE_COLUMN,
    // If the link's capacity is unknown, the figure is a lower bound.
    loadColumn("Utilisation", (server) => server.utilisation_permille,
      (permille, server) => `${server.utilisation_unknown ? "≥ " : ""}${Math.round(permille / 10)}%`),
    loadColumn("Queue", (server) => server.queue),
    loadColumn("In", (server) => server.traffic.bytes_in_per_s, rate),
    loadColumn("Out", (server) => server.traffic.bytes_out_per_s, rate),
    loadColumn("p50", (server) => server.traffic.service_p50_us, latency),
    loadColumn("p99", (server) => server.traffic.service_p99_us, latency),
    numberColumn("Replicas", (server) => server.replicas),
    { label: "Free space", value: (server) => diskSum(server, "free_bytes"), cell: serverDisks },
  ],
});
eachDisk.addEventListener("change", () => serverTable.redraw());

/**
 * Counts the rows in each state, problems first.
 * @param {{state: State}[]} rows
 */
function countStates(rows) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const { state } of [...rows].sort((a, b) => rank(a) - rank(b))) {
    counts.set(state.text, (counts.get(state.text) ?? 0) + 1);
  }
  return [...counts].map(([text, number]) => `${count(number)} ${text}`).join(", ");
}

/**
 * @param {Server[]} servers
 * @param {boolean} onHold
 */
export function showServers(servers, onHold) {
  const rows = servers.map((server) => ({ ...server, state: serverState(server, onHold) }));
  setText(byId("servers-note"), countStates(rows));
  serverTable.show(rows);
}

/**
 * Returns a client's version. The master knows it only while the client is connected.
 * @param {Session} session
 */
const clientVersion = (session) => session.version ?? "–";

/** @type {Table<WithState<Session>>} */
const clientTable = new Table("mount-table", {
  noun: "client",
  empty: "No clients.",
  limit: 10,
  rank,
  text: (session) => [session.name, session.state.text, clientVersion(session)].join(" "),
  columns: [
    { label: "Client", value: (session) => session.name, cell: (session) => shortened(session.name) },
    STATE_COLUMN,
    { label: "Version", value: clientVersion, cell: (session) => prose(clientVersion(session)) },
    numberColumn("Last contact", (session) => session.silent_ms, ago),
    numberColumn("Open files", (session) => session.open_files),
    numberColumn("Locks", (session) => session.locks),
  ],
});

/**
 * @param {Session} session
 * @param {boolean} onHold
 */
function clientState(session, onHold) {
  if (session.evicted) return state("evicted");
  if (session.connected) return state("connected", "good");
  // A disconnected client does not affect the verdict, so it must not look like a fault of the cluster.
  return onHold ? state("master on hold", "warn") : state("disconnected");
}

/**
 * @param {Session[]} sessions
 * @param {boolean} onHold
 */
export function showClients(sessions, onHold) {
  const rows = sessions.map((session) => ({ ...session, state: clientState(session, onHold) }));
  setText(byId("mounts-note"), countStates(rows));
  clientTable.show(rows);
}

/** @param {Mirror} mirror */
const hasReported = (mirror) => mirror.up || mirror.index > 0;

/** @type {Table<WithState<Mirror>>} */
const mirrorTable = new Table("copy-table", {
  noun: "mirror",
  empty: "No log mirrors.",
  limit: 10,
  rank,
  text: (mirror) => `${mirror.server} ${mirror.state.text}`,
  columns: [
    { label: "Server", value: (mirror) => mirror.server, cell: (mirror) => shortened(mirror.server) },
    STATE_COLUMN,
    numberColumn("Last record", (mirror) => hasReported(mirror) ? mirror.index : null),
    numberColumn("Lag in records", (mirror) => hasReported(mirror) ? mirror.behind : null),
  ],
});

/**
 * @param {Mirror} mirror
 * @param {boolean} onHold
 */
function mirrorState(mirror, onHold) {
  if (mirror.trouble) return state("failing", "bad", mirror.trouble);
  if (onHold) return state("paused");
  if (!mirror.up) return state("offline");
  // Under load a mirror always trails by a few records, so the lag does not decide this.
  if (mirror.is_current === undefined) return state("active", "good");
  return mirror.is_current ? state("up to date", "good") : state("catching up");
}

/**
 * @param {Mirror[]} mirrors
 * @param {boolean} onHold
 */
export function showMirrors(mirrors, onHold) {
  mirrorTable.show(mirrors.map((mirror) => ({ ...mirror, state: mirrorState(mirror, onHold) })));
}
