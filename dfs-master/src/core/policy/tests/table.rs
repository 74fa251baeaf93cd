//! Checks the code against every row of the decision table in `docs/design/load-policy.md`.

use super::*;

const DOC: &str = include_str!("../../../../../docs/design/load-policy.md");
const HEADING: &str = "## Decision table";
const COLUMNS: [&str; 7] = ["Case", "Holders", "Load", "For", "Busy", "Conditions", "Outcome"];
/// The table must have at least this many cases.
const ROWS_MIN: usize = 50;

/// A time later than any history that a row describes.
const NOW: u64 = 10_000;

struct Row<'a> {
    case: &'a str,
    on: Vec<u16>,
    read: u64,
    secs: u64,
    holders_percent: u16,
    conditions: Vec<&'a str>,
    then: &'a str,
}

/// The number in a cell such as `70 %`, `1000/s` or `s3`.
fn number(text: &str) -> u64 {
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    digits.parse().unwrap_or_else(|_| panic!("no number in '{text}'"))
}

fn small(text: &str) -> u16 {
    u16::try_from(number(text)).unwrap()
}

fn rows() -> Vec<Row<'static>> {
    let (_, section) = DOC.split_once(HEADING).expect("the section is there");
    let table =
        section.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
    let mut cells = table.map(|line| {
        let inner = line.trim().trim_matches('|');
        inner.split('|').map(str::trim).collect::<Vec<_>>()
    });
    assert_eq!(cells.next().expect("a head"), COLUMNS);
    assert!(cells.next().expect("a rule").iter().all(|cell| cell.starts_with("---")));
    let row = |cells: Vec<&'static str>| {
        let [case, on, read, secs, holders, conditions, then] = cells[..] else {
            panic!("a row has {} cells: {cells:?}", cells.len())
        };
        Row {
            case,
            on: on.split(' ').map(small).collect(),
            read: number(read),
            secs: number(secs),
            holders_percent: small(holders),
            conditions: conditions.split(';').map(str::trim).filter(|word| !word.is_empty()).collect(),
            then,
        }
    };
    cells.map(row).collect()
}

/// The policy's inputs for one row.
struct Case {
    view: View,
    thresholds: Thresholds,
    memory: Memory,
    /// The earlier load, and (`decays`) whether the row's load is only the decay of reads that have stopped.
    before: u64,
    decays: bool,
}

fn case(row: &Row<'_>) -> Case {
    let mut servers = servers(8);
    for (at, server) in servers.iter_mut().enumerate() {
        server.rack = ["a", "b", "c", "d"].get(at / 2).map(|rack| (*rack).to_owned());
        if row.on.contains(&server.server.0) {
            server.utilisation_permille = row.holders_percent * 10;
        }
    }
    let view = View { chunks: vec![chunk(1, row.read, &row.on)], servers, budget_bytes: 4 << 30 };
    let (thresholds, memory) = (thresholds(300, 100), Memory::default());
    let mut case = Case { view, thresholds, memory, before: 0, decays: false };
    row.conditions.iter().for_each(|word| conditions(&mut case, &row.on, word));
    case
}

fn conditions(case: &mut Case, on: &[u16], phrase: &str) {
    let words: Vec<&str> = phrase.split(' ').collect();
    let changed = |memory: Memory, first: Direction, second: Direction, ago: u64| {
        memory.changed(first, secs(NOW - ago - 600)).changed(second, secs(NOW - ago))
    };
    let chunk = &mut case.view.chunks[0];
    match words[..] {
        ["goal", goal] => chunk.goal = usize::from(small(goal)),
        ["directory", "max", max] => chunk.max_replicas = Some(usize::from(small(max))),
        ["max", "replicas", max] => case.thresholds.max_replicas = usize::from(small(max)),
        ["written"] => chunk.written = true,
        ["auto"] => case.thresholds.max = Threshold::Auto,
        [mib, "MiB", "left", "to", "read"] => chunk.remaining_bytes = Some(number(mib) << 20),
        ["being", "raised"] => chunk.under_way = Some(UnderWay::Raise { to_come: 1 }),
        ["decaying"] => case.decays = true,
        ["before", read] => case.before = number(read),
        ["raised,", "then", "lowered", ago, "s", "ago"] => {
            case.memory = changed(case.memory, Direction::Up, Direction::Down, number(ago));
        }
        ["lowered,", "then", "raised", ago, "s", "ago"] => {
            case.memory = changed(case.memory, Direction::Down, Direction::Up, number(ago));
        }
        ["budget", mib, "MiB"] => case.view.budget_bytes = number(mib) << 20,
        ["surplus", percent, "%"] => case.thresholds.surplus_permille = number(percent) * 10,
        ["only", count, "servers"] => case.view.servers.truncate(usize::from(small(count))),
        ["no", "racks"] => case.view.servers.iter_mut().for_each(|server| server.rack = None),
        [subject, ref what @ ..] => {
            let named = |server: &&mut ServerView| match subject {
                "others" => !on.contains(&server.server.0),
                subject => server.server == num(small(subject)),
            };
            let mut some = false;
            for server in case.view.servers.iter_mut().filter(named) {
                some = true;
                of_server(server, what);
            }
            assert!(some, "no server matches '{phrase}'");
        }
        [] => {}
    }
}

fn of_server(server: &mut ServerView, what: &[&str]) {
    match *what {
        [percent, "%", "busy"] => server.utilisation_permille = small(percent) * 10,
        [percent, "%", "free"] => server.free_bytes = server.total_bytes / 100 * number(percent),
        ["on", "host", host] => host.clone_into(&mut server.host),
        ["in", "rack", rack] => server.rack = Some(rack.to_owned()),
        ["in", "the", "hot", "class"] => server.is_hot_class = true,
        ["draining"] => server.condition = Condition::Draining,
        ["read-only"] => server.condition = Condition::ReadOnly,
        ["down"] => server.condition = Condition::Down,
        [count, "copies", "in"] => server.copies_in = usize::from(small(count)),
        [count, "copies" | "copy", "out"] => server.copies_out = usize::from(small(count)),
        _ => panic!("unknown condition '{}'", what.join(" ")),
    }
}

/// Samples the chunk's load for the row's duration.
fn watch(row: &Row<'_>, case: &mut Case) {
    let limits = case.thresholds.limits(&case.view.servers);
    let begin = NOW - row.secs;
    if case.before > 0 {
        let before = ChunkView { read: CostRate::per_second(case.before), ..case.view.chunks[0].clone() };
        for at in begin - 4..begin {
            case.memory = observe(case.memory, &before, &limits, secs(at));
        }
    }
    for at in begin..=NOW {
        let mut chunk = case.view.chunks[0].clone();
        if case.decays {
            let ago = i32::try_from(NOW - at).unwrap();
            chunk.read = CostRate(whole(row.read as f64 * 1000.0 * (f64::from(ago) / 10.0).exp2()));
        }
        case.memory = observe(case.memory, &chunk, &limits, secs(at));
    }
    case.view.chunks[0].memory = case.memory;
}

/// Returns the outcome in the table's notation, and its explanation.
fn outcome(case: &Case) -> (String, String) {
    let outcome = decide(&case.view, &case.thresholds, secs(NOW));
    match (&outcome.decisions[..], &outcome.held[..]) {
        ([], []) => ("nothing".to_owned(), String::new()),
        ([], [(_, held)]) => (format!("held: {}", held.name()), sentence(held)),
        ([decision], []) => {
            let how = match &decision.kind {
                Kind::Lower { server } => format!("lower {server}"),
                Kind::Raise { copies } => format!("raise {}", targets(copies)),
            };
            (format!("{how}: {}", decision.reason.name()), format!("{}", decision.reason))
        }
        _ => panic!("more than one outcome for one chunk: {outcome:?}"),
    }
}

fn targets(copies: &[CopyStep]) -> String {
    copies.iter().map(|step| step.target.to_string()).collect::<Vec<_>>().join(" ")
}

#[test]
fn decisions_match_every_table_row() {
    let rows = rows();
    assert!(rows.len() >= ROWS_MIN, "{} rows", rows.len());
    let mut wrong = Vec::new();
    let mut sentences = String::new();
    for row in &rows {
        let mut case = case(row);
        case.thresholds.check().unwrap();
        watch(row, &mut case);
        let (then, why) = outcome(&case);
        sentences.push_str(format!("{}: {why}", row.case).trim_end());
        sentences.push('\n');
        if then != row.then {
            wrong.push(format!("{}: the code comes to\n| {then} | {why} |", row.case));
        }
    }
    assert!(wrong.is_empty(), "{} of {} rows:\n{}", wrong.len(), rows.len(), wrong.join("\n"));
    assert!(sentences == include_str!("sentences.txt"), "the explanations are now:\n{sentences}");
}

/// Every reason that the policy can give appears in the table.
#[test]
fn table_covers_every_reason() {
    let rows = rows();
    let named: BTreeSet<&str> =
        rows.iter().filter_map(|row| row.then.rsplit_once(": ")).map(|(_, name)| name).collect();
    let all = [
        "hot",
        "cold",
        "space",
        "bound",
        "under-way",
        "below-goal",
        "unsettled",
        "at-bound",
        "not-hot-long-enough",
        "holders-idle",
        "written",
        "read-once",
        "cooldown",
        "no-server",
        "no-idle-server",
        "no-space",
        "copies",
        "budget",
        "surplus-space",
        "used",
        "not-cold-long-enough",
        "spread",
    ];
    for name in all {
        assert!(named.contains(name), "no row for {name}");
    }
    assert_eq!(named.len(), all.len(), "{named:?}");
    assert!(rows.iter().any(|row| row.then == "nothing"));
}
