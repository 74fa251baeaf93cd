//! A restore from the trash gives back one deletion, and discloses nothing. All in the production configuration.

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

/// Runs a script as an ordinary user, in a directory of that user's.
fn as_user(shell: &Shell, dir: &str, script: &str) {
    shell.run(&format!(
        "install -d -o 5001 -g 5001 {dir} \"$LOCAL/{dir}\"; cd {dir}; export -f is exits says fails json put
        as 5001 HOME=\"$LOCAL/{dir}\" bash -euo pipefail <<'END'\n{FUNCTIONS}{script}\nEND"
    ));
}

const FUNCTIONS: &str = r#"
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
PATH=$LOCAL/public:/usr/bin:/bin
rows() { sqlite3 "$1" 'select count(*) from t'; }
database() { sqlite3 "$1" "pragma journal_mode=$2; create table t(x); insert into t values (0)"; sqlite3 "$1" 'insert into t select * from generate_series(1, 500)'; }
# undo DIR COMMAND...: the restore gives back exactly the names that the command removed.
undo() { local before; before=$(find "$1" | sort); "${@:2}"; dfs trash restore "$1"; is "$before" sort <(find "$1"); }
"#;

#[test]
fn databases_and_repositories_survive_their_restore() {
    let cluster = Cluster::production(&[]);
    let shell = Shell::for_users(&cluster);
    as_user(
        &shell,
        "programs",
        r#"for mode in delete wal; do mkdir $mode; database $mode/db $mode; undo $mode rm -rf $mode; is 501 rows $mode/db; done
        put delete/notes text; rm delete/notes; sqlite3 delete/db 'insert into t values (1)'
        says 'Left out 1 name that programs removed in the course of their work: delete/db-journal' dfs trash restore delete
        is 502 rows delete/db; is text cat delete/notes
        fails 'no deletion there' dfs trash restore delete
        dfs trash restore delete/db-journal --to journal; sqlite3 delete/db 'insert into t values (2)'
        says 'Renamed 1 old journal' dfs trash restore delete --all; is 503 rows delete/db; test -e delete/db-journal.old
        python3 -c "import os, sqlite3; db = sqlite3.connect('wal/db'); db.execute('insert into t values (1)'); db.commit(); os._exit(0)"
        rm wal/db*; dfs trash restore wal/db --to moved; is 502 rows moved

        git init -q -b main repo; git config --global user.name a; git config --global user.email a@example.org
        for n in 1 2; do put repo/f $n; git -C repo add f; git -C repo commit -qm $n; done
        git -C repo gc -q; git -C repo status -s; undo repo rm -rf repo
        git -C repo fsck; put repo/f 3; git -C repo commit -qam 3

        for ending in 'db.close()' pass; do for mode in delete wal; do
          python3 -c "if True:
            import os, shutil, sqlite3, subprocess
            os.makedirs('one/sub'); db = sqlite3.connect('one/sub/db'); db.execute('pragma journal_mode=$mode')
            db.execute('create table t(x)'); db.execute('insert into t values (1)'); db.commit()
            open('one/tmp', 'w').close(); os.remove('one/tmp'); $ending
            subprocess.run('find one | sort > ~/before', shell=True); shutil.rmtree('one'); os._exit(0)"
          dfs trash restore one; is "$(cat ~/before)" sort <(find one); is 1 rows one/sub/db; rm -r one
        done; done"#,
    );
    as_user(
        &shell,
        "tools",
        r#"mkdir -p t/{a,b}; touch t/{a,b}/{1..9} t/lock
        parallel_rm() { find t -type f -print0 | xargs -0 -P4 -n1 rm; }
        in_two_steps() { parallel_rm; rm -r t; }
        for command in 'find t -delete' 'find t -type f -delete' 'find t -type f -exec rm {} ;' parallel_rm in_two_steps; do
          touch t/lock; unlink t/lock; undo t $command
        done
        mkdir pause; touch pause/{1,2}; rm pause/1; sleep 1; rm pause/2
        is '[1,["other-deletion"]]' json '[.restored, [.left_out[].reason]]' trash restore pause
        dfs trash restore pause; is $'1\n2' ls pause
        mkdir kept; database kept/db delete; rm -r kept"#,
    );
    // The removers are replicated.
    let leader = cluster.leader();
    cluster.dev("kill", &[&leader]);
    _ = cluster.wait_for_successor(&leader);
    as_user(&shell, "tools", "dfs trash restore kept; is db ls kept; is 501 rows kept/db");
    shell.fsck();
}

#[test]
fn trash_discloses_no_more_than_the_live_tree() {
    let cluster = Cluster::production(&[]);
    let shell = Shell::for_users(&cluster);
    shell.run(
        r#"paths() { as 5002 dfs --json trash list "$1" | jq -r '.entries[].path | sub(".*/"; "")' | xargs; }
        install -d -o 5001 -m 1733 inbox; install -d -o 5001 -m 700 private; install -d -o 5001 -m 711 hall; install -d -o 5002 own
        as 5001 mkdir private/sub hall/sub
        as 5002 sh -c 'umask 0; for name in moved renamed linked hidden dropped; do echo form > inbox/$name; done; rm inbox/dropped'
        as 5001 sh -c 'mv inbox/moved private/sub; mv inbox/hidden hall/sub; mv inbox/renamed inbox/secret; ln inbox/linked private
          rm inbox/linked; echo remark >> private/linked; rm private/sub/moved hall/sub/hidden inbox/secret'
        is dropped paths .; is '' paths hall; is hidden paths hall/sub; is secret paths inbox/secret
        for name in inbox/linked private/sub/moved; do
          fails 'dfs: ' as 5002 dfs trash restore . --id "$(json '.entries[0].id' trash list $name)" --to own/got
        done
        fails 'nothing of yours' as 5002 dfs trash restore inbox/linked --to own/got
        rm -r private; is dropped paths .

        mkdir -p export outside; put export/file old; ln export/file outside; rm export/file"#,
    );
    let credential = cluster.join("tenant", &["--role", "client", "--path", "/export", "--squash", "none"]);
    let mount = cluster.mount_again_with(&format!("credential={}", credential.display()));
    shell.run("echo secret >> outside/file; rm outside/file");
    let tenant = Shell::new(&cluster).at(&mount.0).with_credential(credential);
    tenant.run("is '[]' json .entries trash list .; fails 'nothing' dfs trash restore file");
    shell.run("dfs trash restore export/file");
}
