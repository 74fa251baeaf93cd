// Renders the updates from /api/v1/events. Names are untrusted, so all cluster data is inserted as text.

import { showActivity } from "./activity.js";
import { byId, make, prose, setText, shortened, update, withAttributes } from "./dom.js";
import { bytes, count, duration, latency, localTime, rate } from "./format.js";
import { addSample, interruptHistory, recentSamples } from "./history.js";
import { noteUpdate, showLost } from "./lost.js";
import { serverState, showClients, showGroup, showMirrors, showServers, showSingleMaster } from "./members.js";
import { Table, numberColumn } from "./table.js";
import { showAlerts, showClusterVerdict, showVerdict } from "./verdict.js";

const HEAT_SAMPLES = 60;
const STALE_MS = 5000;
const RECONNECT_MS = 3000;
// The last view stays for this long without a leader, so that an ordinary election does not cost the scroll position.
const ELECTION_MS = 5000;

let staleTimer;
let lastViewMs = null;

const time = (ms) => make("time", localTime(ms), "faint");

function tile(label, value, { tone, note = "" } = {}) {
  return make("div", [make("dt", label), make("dd", [value, make("small", note, "faint")], tone)]);
}

function showSummary(status, servers, onHold) {
  const { data, disks = {}, servers_up: up, servers_known: known } = status;
  // Maintenance and removal are planned, so they are not faults.
  const isAnyDown = servers.some((server) => serverState(server, onHold).tone === "bad");
  const unsized = data.deleting_unsized > 0 ? `plus ${count(data.deleting_unsized)} replicas of unknown size` : "";
  update(byId("tiles"), [
    ...status.group ? [mastersTile(status.group)] : [],
    onHold
      ? tile("Servers running", `${up + status.servers_waiting} of ${known}`, { tone: "warn", note: "master on hold" })
      : tile("Servers up", `${count(up)} of ${count(known)}`, { tone: isAnyDown ? "bad" : up === known ? "good" : "" }),
    onHold
      ? tile("Stored", "unknown")
      : tile("Stored", bytes(data.stored_bytes), { note: data.is_counting ? "still counting" : `logical, ${bytes(data.replica_bytes)} with replicas` }),
    tile("Awaiting deletion", bytes(data.deleting_bytes), { note: unsized }),
    onHold || up === 0
      ? tile("Free space", "unknown")
      : tile("Free space", bytes(status.free_bytes), { note: `physical, of ${bytes(status.total_bytes)}`, tone: disks.shortfall ? "warn" : "" }),
    ...disks.encrypted > 0 ? [encryptionTile(disks)] : [],
    tile("Inodes", count(status.inodes)),
    tile("Clients", count(status.sessions)),
  ]);
}

function encryptionTile({ encrypted, unencrypted, encryption_unknown: unknown }) {
  return tile("Encrypted disks", `${count(encrypted)} of ${count(encrypted + unencrypted + unknown)}`, { tone: unencrypted > 0 ? "warn" : "" });
}

function mastersTile({ masters }) {
  const up = masters.filter((master) => master.up).length;
  return tile("Masters up", `${up} of ${masters.length}`, { tone: up === masters.length ? "good" : "bad" });
}

function showStandby({ message, alerts, group }) {
  document.body.classList.add("leaderless");
  document.body.classList.toggle("standby", lastViewMs === null || Date.now() - lastViewMs > ELECTION_MS);
  interruptHistory();
  showVerdict("leaderless", group.leader === null || group.leader === group.me ? message : `${message}, but it sends no data`);
  noteUpdate(group);
  showAlerts(alerts);
  showGroup(group);
}

function heatStrip(chunk, recent, peak) {
  const rates = recent.map((sample) => sample.hot.find((hot) => hot.chunk === chunk)?.read_bytes_per_s ?? 0);
  const strip = make("span", [...Array(HEAT_SAMPLES - rates.length).fill(0), ...rates].map((value) => {
    const cell = make("i");
    if (value > 0) cell.style.setProperty("--share", (value / peak).toFixed(2));
    return cell;
  }), "cells");
  strip.setAttribute("role", "img");
  strip.title = `peak ${rate(Math.max(0, ...rates))}`;
  return strip;
}

const heatTable = new Table("heat-table", {
  noun: "chunk",
  empty: "No recent reads or writes.",
  text: (chunk) => `${chunk.path} ${chunk.replicas.join(" ")}`,
  columns: [
    { label: "File", value: (chunk) => chunk.path, cell: (chunk) => shortened(chunk.path) },
    numberColumn("Chunk", (chunk) => chunk.index, String),
    numberColumn("Read", (chunk) => chunk.read_bytes_per_s, rate),
    {
      label: "Threshold per replica",
      kind: "number",
      value: ({ thresholds }) => thresholds ? parseFloat(thresholds.max) : null,
      cell: ({ thresholds }) => thresholds ? withAttributes(make("span", thresholds.max), { title: thresholds.basis }) : "–",
    },
    numberColumn("Requests", (chunk) => chunk.read_requests_per_s, (value) => `${count(value)}/s`),
    numberColumn("Write load", (chunk) => chunk.write_milli, (milli) => `${count(Math.round(milli / 1000))} units/s`),
    numberColumn("Replicas", (chunk) => chunk.replicas.length,
      (value, chunk) => `${value}${chunk.to_come > 0 ? ` (+${chunk.to_come})` : ""}`),
    numberColumn("Goal", (chunk) => chunk.goal, (goal, chunk) => chunk.code ?? count(goal)),
    { label: "Servers", kind: "long", value: (chunk) => chunk.replicas.join(), cell: (chunk) => shortened(chunk.replicas.join(", ")) },
    { label: "Reads, last 2 min", kind: "long", value: (chunk) => chunk.read_milli, cell: (chunk) => chunk.strip() },
  ],
});

function showHeat(chunks) {
  const recent = recentSamples().slice(-HEAT_SAMPLES);
  const peak = Math.max(1e6, ...recent.flatMap((sample) => sample.hot.map((hot) => hot.read_bytes_per_s)));
  const own = chunks[0]?.thresholds;
  const thresholds = own ? `Thresholds per replica of the busiest chunk: max ${own.max} (${own.basis}), min ${own.min}. ` : "";
  setText(byId("heat-note"), chunks.length === 0 ? "" : `${thresholds}Full colour is ${rate(peak)}. Load counts one unit per request and one per 64 KiB.`);
  heatTable.show(chunks.map((chunk) => ({ ...chunk, strip: () => heatStrip(chunk.chunk, recent, peak) })));
}

const changedFile = (change) => change.path || `chunk ${change.chunk}`;

const changeTable = new Table("change-list", {
  noun: "change",
  empty: "No changes since the master started or took over.",
  limit: 8,
  text: (change) => `${changedFile(change)} ${change.what}`,
  columns: [
    { label: "Time", value: (change) => change.unix_s, cell: (change) => time(change.unix_s * 1000) },
    { label: "File", kind: "long", value: changedFile, cell: (change) => shortened(changedFile(change)) },
    { label: "Change", kind: "long", value: (change) => change.what, cell: (change) => prose(change.what) },
  ],
});

const eventTable = new Table("event-table", {
  noun: "event",
  empty: "No events.",
  limit: 10,
  text: (event) => [localTime(event.time_ms), event.severity, event.kind, event.message, event.caller].join(" "),
  columns: [
    { label: "Time", value: (event) => event.time_ms, cell: (event) => time(event.time_ms) },
    {
      label: "Severity",
      value: (event) => ["error", "warning", "info"].indexOf(event.severity),
      // Events are in the past. Only current problems are coloured.
      cell: (event) => make(event.severity === "info" ? "span" : "strong", event.severity),
    },
    { label: "Event", kind: "long", value: (event) => event.message, cell: (event) => prose(event.message) },
    { label: "Caller", kind: "long", value: (event) => event.caller, cell: (event) => event.caller ? prose(event.caller) : [] },
  ],
});

function showChunks(status, policy, onHold) {
  // These counts depend on reports from registered servers.
  const health = (label, value, tone = "bad") =>
    onHold ? tile(label, "unknown") : tile(label, count(value), { tone: value > 0 ? tone : "" });
  update(byId("chunk-tiles"), [
    tile("Chunks", count(status.chunks), { note: `default goal ${status.goal}` }),
    health("Below goal", status.chunks_below_goal, "warn"),
    health("Recovering", status.chunks_recovering, ""),
    health("Unavailable", status.chunks_unavailable),
    health("Corrupt blocks", status.blocks_damaged),
    health("Unrecoverable blocks", status.blocks_hopeless),
    health("Unknown replicas", status.replicas_unknown),
    health("Diverged replicas", status.replicas_diverged),
    tile("Open for writing", count(status.chunks_open)),
    tile("Rebalancing", count(status.moving)),
    tile("Surplus replicas", `+${policy.raising} / −${policy.lowering}`, { note: "in progress" }),
    tile("Awaiting deletion", count(status.data.deleting_chunks)),
  ]);
}

function showStorage(report, onHold) {
  const { lowest_redundancy: lowest, former_replica_bytes: former, degraded } = report;
  const spilled = report.spilled.reduce((sum, spill) => sum + spill.chunks, 0);
  update(byId("storage-tiles"), [
    ...report.layouts.map(({ layout, file_bytes: data, disk_bytes: disk }) =>
      tile(layout === "replicas" ? "Replicated" : `Coded ${layout}`, bytes(data), { note: `${bytes(disk)} on disk` })),
    tile("Saved by coding", bytes(report.saved_bytes), former > 0 ? { note: `${bytes(former)} await deletion` } : {}),
    onHold || lowest === null ? tile("Lowest redundancy", "unknown") : tile("Lowest redundancy", count(lowest),
      degraded > 0 ? { tone: "warn", note: `${count(degraded)} coded chunks degraded` } : { note: "failures survived" }),
    tile("Converting", count(report.converting), report.blocked.length > 0 ? { tone: "warn", note: "waiting" } : {}),
    tile("Outside their class", count(report.misplaced + spilled),
      spilled > 0 ? { tone: "warn", note: `${count(spilled)} without space in it` } : {}),
  ]);
}

function showProtection(report) {
  const { quotas_full: full, snapshot_schedules_failing: failing, trash_purged_early_ago_ms: purged } = report;
  update(byId("protection-tiles"), [
    tile("Quotas", count(report.quotas), full > 0 ? { tone: "warn", note: `${count(full)} full` } : {}),
    tile("Trash", bytes(report.trash_bytes), { note: `${count(report.trash_entries)} entries` }),
    tile("Trash retention", report.trash_keep_s > 0 ? duration(report.trash_keep_s * 1000) : "off", { note: "at the root" }),
    tile("Purged early", count(report.trash_purged_early),
      purged === null ? {} : { tone: "warn", note: `last ${duration(purged)} ago` }),
    tile("Snapshots", count(report.snapshots), { note: `${bytes(report.snapshot_bytes)} only in snapshots` }),
    tile("Schedules", count(report.snapshot_schedules), failing > 0 ? { tone: "bad", note: `${count(failing)} failing` } : {}),
  ]);
}

function showMaster(status, master, onHold) {
  const percentiles = (label, p50, p99) => tile(label, `p50 ${latency(p50)}`, { note: `p99 ${latency(p99)}` });
  const since = (index) => count(status.last_index - index);
  setText(byId("master-title"), status.group ? "Master activity (leader)" : "Master activity");
  setText(byId("master-note"), master ? "" : "The leader's own page also shows its latencies.");
  update(byId("master-tiles"), [
    tile("State", onHold ? "on hold" : "active", { tone: onHold ? "bad" : "good", note: `term ${status.term}` }),
    tile("Uptime", duration(status.uptime_ms)),
    tile("Last log record", count(status.last_index), { note: `${since(status.durable_index)} not yet synced` }),
    ...master ? [
      tile("Checkpoint age", duration(master.snapshot_age_ms), { note: `${since(status.snapshot_index)} records` }),
      percentiles("Request latency", master.answer_p50_us, master.answer_p99_us),
      percentiles("Log sync latency", master.sync_p50_us, master.sync_p99_us),
      tile("Requests in flight", count(master.queue)),
    ] : [],
  ]);
}

function show(view) {
  const { status, sample, policy, via } = view;
  const onHold = status.hold !== null;
  lastViewMs = Date.now();
  document.body.classList.remove("standby", "leaderless");
  noteUpdate(status.group, via);
  addSample(sample, status.term);
  setText(byId("about"), `version ${status.version}, ${via ? `via ${via}, ` : ""}cluster ${status.cluster}`);
  showClusterVerdict(view.alerts, status);
  showAlerts(view.alerts);
  showSummary(status, view.servers.servers, onHold);
  if (status.group) showGroup(status.group, via);
  else showSingleMaster(status);
  showServers(view.servers.servers, onHold);
  showActivity(view.activity, view.user_names);
  showHeat(view.heat.chunks);
  changeTable.show(view.changes.changes);
  eventTable.show(view.event_log.events.reverse());
  showChunks(status, policy, onHold);
  if (status.storage) showStorage(status.storage, onHold);
  showProtection(status.protection);
  showClients(view.sessions.sessions, onHold);
  showMaster(status, view.master, onHold);
  showMirrors(status.copies, onHold);
}

function showConnection(problem) {
  setText(byId("live"), problem ? "not updating" : "live");
  byId("live").className = problem ? "lost" : "";
  if (problem) {
    showLost(problem);
    interruptHistory();
  }
  document.body.classList.toggle("stale", Boolean(problem));
  // A frozen master or a network partition leaves the stream open.
  clearTimeout(staleTimer);
  if (!problem) staleTimer = setTimeout(showConnection, STALE_MS, "it is not responding");
}

function start() {
  const stream = new EventSource("/api/v1/events?leader=1");
  for (const [name, render] of [["view", show], ["standby", showStandby]]) {
    stream.addEventListener(name, (event) => {
      document.body.dataset.ready = "yes";
      render(JSON.parse(event.data));
      showConnection(null);
    });
  }
  stream.addEventListener("refused", (event) => showConnection(JSON.parse(event.data)));
  // Without a login, the master replaces the page with the reason, which also clears the cluster's data.
  stream.addEventListener("login", () => location.reload());
  stream.onerror = async () => {
    const isRefused = stream.readyState === EventSource.CLOSED;
    showConnection(isRefused ? "the request for them failed" : "it has stopped, or the browser cannot reach it");
    if (!isRefused) return;
    const page = await fetch("/").catch(() => null);
    if ([401, 403].includes(page?.status)) location.reload();
    // The browser does not reconnect after an HTTP error.
    else setTimeout(start, RECONNECT_MS);
  };
}

staleTimer = setTimeout(showConnection, STALE_MS, "it is not responding");
start();
