//! Tests single plans against a table, and the convergence of repeated plans.

use super::*;

const CHUNK: u64 = 10;

fn num(server: u16) -> ServerNum {
    ServerNum(server)
}

/// Builds servers of 1000 units with the given usage, one per host and two per rack.
fn usages(used: &[u64]) -> Vec<ServerUsage> {
    let usage = |(at, used): (usize, &u64)| ServerUsage {
        class: None,
        server: num(u16::try_from(at).unwrap() + 1),
        rack: Some(format!("r{}", at / 2)),
        host: format!("h{at}"),
        used: *used,
        total: 1000,
        free: 1000 - used,
        utilisation_permille: 100,
        reflinks: false,
    };
    used.iter().enumerate().map(usage).collect()
}

fn movable(id: u64, members: &[u16]) -> Movable {
    let members: Vec<ServerNum> = members.iter().map(|server| num(*server)).collect();
    Movable { chunk: ChunkId(id), bytes: CHUNK, from: members[0], members, read_milli: 0, is_shared: false }
}

/// Formats each move as `chunk:from>to`.
fn format_moves(plan: &Plan) -> String {
    let text = |one: &Move| format!("{}:{}>{}", one.chunk.0, one.from.0, one.to.0);
    plan.moves.iter().map(text).collect::<Vec<_>>().join(" ")
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn planned_moves_match_table() {
    struct Row {
        case: &'static str,
        used: &'static [u64],
        chunks: Vec<Movable>,
        change: fn(&mut [ServerUsage], &mut [Movable]),
        active: bool,
        then: &'static str,
    }
    let none: fn(&mut [ServerUsage], &mut [Movable]) = |_, _| {};
    let row = |case, used, chunks, active, then| Row { case, used, chunks, change: none, active, then };
    let one = || vec![movable(1, &[1])];
    let table = [
        row("within the start threshold", &[550, 500], one(), false, ""),
        row("more than five points", &[551, 500], one(), false, "1:1>2"),
        row("continues while active", &[540, 500], one(), true, "1:1>2"),
        row("until three points", &[530, 500], one(), true, ""),
        row("the emptiest gets it", &[700, 300, 100], one(), false, "1:1>3"),
        row("not the one that has it", &[700, 300, 100], vec![movable(1, &[1, 3])], false, "1:1>2"),
        row(
            "the same rack is no worse than the same rack",
            &[700, 600, 100, 690],
            vec![movable(1, &[1, 2])],
            false,
            "1:1>3",
        ),
        row(
            "not into the rack of another replica",
            &[700, 500, 500, 100],
            vec![movable(1, &[1, 3])],
            false,
            "1:1>2",
        ),
        row(
            "no server in its own failure domain is emptier",
            &[700, 690, 690, 100],
            vec![movable(1, &[1, 3])],
            false,
            "",
        ),
        Row {
            case: "a busy server gets none",
            change: |usages, _| usages[2].utilisation_permille = 601,
            ..row("", &[700, 300, 100], one(), false, "1:1>2")
        },
        Row {
            case: "a full disk gets none, whatever fills it",
            change: |usages, _| usages[2].free = 25,
            ..row("", &[700, 300, 100], one(), false, "1:1>2")
        },
        Row {
            case: "unequal servers by their shares",
            change: |usages, _| (usages[1].total, usages[1].free) = (10_000, 9_200),
            ..row("", &[700, 800], one(), false, "1:1>2")
        },
        Row {
            case: "a chunk too large for the gap stays",
            change: |_, chunks| chunks[0].bytes = 40,
            ..row("", &[560, 500], one(), false, "")
        },
        Row {
            case: "the coldest first",
            change: |_, chunks| chunks[0].read_milli = 5,
            ..row("", &[700, 300], vec![movable(1, &[1]), movable(2, &[1])], false, "2:1>2 1:1>2")
        },
        Row {
            case: "a server without disks is ignored",
            change: |usages, _| usages[1].total = 0,
            ..row("", &[700, 0, 690], one(), false, "")
        },
        Row {
            case: "an unknown member may share any failure domain",
            change: |_, chunks| chunks[0].members.push(num(99)),
            ..row("", &[700, 300], one(), false, "")
        },
    ];
    for Row { case, used, mut chunks, change, active, then } in table {
        let mut usages = usages(used);
        change(&mut usages, &mut chunks);
        let plan = plan(usages, &chunks, active, 10);
        assert_eq!(format_moves(&plan), then, "{case}");
    }
}

#[test]
fn move_reason_shows_both_usage_ratios() {
    let plan = plan(usages(&[634, 120]), &[movable(1, &[1])], false, 1);
    assert_eq!(plan.moves[0].why.to_string(), "the source is 63.4 % full and the target 12.0 %");
}

#[test]
fn empty_server_fills_until_balanced_then_moves_stop() {
    for total in [1000, 3000] {
        let mut servers = usages(&[600, 610, 590, 600, 0]);
        servers[4].total = total;
        servers[4].free = total;
        let mut chunks: Vec<Movable> = Vec::new();
        for (at, usage) in servers.iter().enumerate().take(4) {
            for n in 0..usage.used / CHUNK {
                // Each chunk has a single replica.
                let mut chunk = movable(at as u64 * 1000 + n, &[u16::try_from(at).unwrap() + 1]);
                chunk.read_milli = n % 7;
                chunks.push(chunk);
            }
        }
        let (mut active, mut rounds, mut count) = (false, 0, 0);
        loop {
            let next = plan(servers.clone(), &chunks, active, 4);
            active = next.active;
            for one in &next.moves {
                let at = |server: ServerNum| usize::from(server.0) - 1;
                servers[at(one.from)].used -= one.bytes;
                servers[at(one.to)].used += one.bytes;
                servers[at(one.to)].free -= one.bytes;
                let chunk = chunks.iter_mut().find(|chunk| chunk.chunk == one.chunk).unwrap();
                (chunk.from, chunk.members) = (one.to, vec![one.to]);
                count += 1;
            }
            if next.moves.is_empty() {
                break;
            }
            rounds += 1;
            assert!(rounds < 200, "it does not end");
        }
        assert!(!active && spread(&servers) <= END_PERMILLE, "{servers:?}");
        // No chunk moved twice: the moves roughly equal the new server's chunks.
        assert!(count as u64 <= servers[4].used / CHUNK + 2, "{count}");
        // Ordinary churn causes no moves.
        servers[0].used += 15;
        assert_eq!(plan(servers, &chunks, false, 4), Plan::default());
    }
}

#[test]
fn shared_versions_pass_over_an_emptier_server_without_reflinks() {
    let mut servers = usages(&[900, 500, 0]);
    servers[1].reflinks = true;
    let targets = |is_shared| {
        let chunk = Movable { is_shared, ..movable(1, &[1]) };
        plan(servers.clone(), &[chunk], false, 1).moves.iter().map(|step| step.to).collect::<Vec<_>>()
    };
    assert_eq!((targets(false), targets(true)), (vec![num(3)], vec![num(2)]));
}
