//! A run moves only the changed blocks of a file.

use dfs_tests::rot::change_keeping_crc;

use super::Sites;
use super::faults::corrupt;

const FUNCTIONS: &str = r#"
# scatter COUNT STEP: overwrites that many blocks of the image, so many blocks apart.
scatter() {
  python3 -c "import os; f = os.open('image', os.O_WRONLY); [os.pwrite(f, os.urandom(4096), n * $2 * 4096) for n in range(1, $1 + 1)]; os.fsync(f)"
}
# traffic at_source|at_target DIR: prints the bytes that the chunk servers have sent and received.
traffic() {
  local server bearer; bearer=$(dfs --master "$($1 addr)" --credential "$2/cluster/admin.credential" page --bearer)
  for server in cs1 cs2 cs3; do curl -fsS --noproxy '*' -H "Authorization: Bearer $bearer" "http://$($1 admin $server)/metrics"; done |
    awk '/^dfs_chunkserver_(sent|received)_bytes_total/ { sum += $2 } END { printf "%d", sum }'
}
"#;

#[test]
fn only_changed_blocks_cross_the_network() {
    let sites = Sites::new(&["--chunk-size", "16MiB"], &[]);
    let run = |script: &str| sites.run(&[FUNCTIONS, script].concat());
    run("fill image 40; head -c 50001 /dev/urandom > packed; snap one; mirror");
    change_keeping_crc(&sites.source.path("project/image"), (20 << 20) + 5).unwrap();
    run(r#"scatter 62 163; echo x | dd of=packed bs=1 seek=9000 conv=notrunc status=none; snap two
        source=$(traffic at_source "$LOCAL") target=$(traffic at_target "$BACKUP")
        # The last block of the packed file is not whole, so it is read too.
        changed=$((64 * 4096)); is $((changed + 50001 % 4096)) copied .bytes_read
        source=$(($(traffic at_source "$LOCAL") - source)) target=$(($(traffic at_target "$BACKUP") - target))
        # The target's servers send the old blocks and receive the new ones. The primary sends those to a second replica.
        echo "traffic: source $source, target $target" >&2
        ((source > changed && source < 3 * changed / 2 && target > changed && target < 5 * changed))
        agrees two

        # New holes, zeros over data, data in a hole and a new end.
        fallocate -p -o 5000K -l 3M image; dd if=/dev/zero of=image bs=4K seek=3000 count=20 conv=notrunc status=none
        echo x | dd of=image bs=4K seek=1500 conv=notrunc status=none; echo end >> image; snap three
        is $((21 * 4096 + 4)) copied .bytes_read; agrees three

        scatter 3 3000; snap four; server=$(json '.chunks[2].members[0].name' file info image); at_source kill $server
        is $((3 * 4096 + 4)) copied .bytes_read; agrees four; at_source start $server; scatter 2 20; snap five"#);
    sites.source.wait_for("the goals", |status| status["chunks_below_goal"] == 0);
    corrupt(&sites.source, "project/image", 1);
    run("at_target kill cs1; is 8192 copied .bytes_read; agrees five; agrees one");
}
