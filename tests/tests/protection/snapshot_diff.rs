//! `dfs snapshot diff` in the production configuration.

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

#[test]
fn diff_lists_the_changes_that_the_caller_may_see() {
    let cluster = Cluster::production(&[]);
    let shell = Shell::new(&cluster);
    shell.run(
        r#"mkdir -p p/{big/sub,old/sub,secret,one,two} outside/in; chown 5001 p; chmod 700 p/secret
        for name in big/sub/f old/sub/f secret/key one/x two/y edited saved chmod linked gone moved kept; do put p/$name text; done
        ln p/kept outside/link; put outside/in/f text; mkdir p/many; (cd p/many; seq 1100 | xargs touch)
        dfs snapshot create p a; cp -a p/.snapshots/a "$LOCAL/copy"
        cd p; echo more >> edited; sed -i s/text/TEXT/ saved; chmod 600 chmod; ln linked link; rm -r gone old
        mv big large; mv moved large/sub/; mv one three; mv two one; mv three two; mv ../outside/in .; put secret/new text
        put $'odd\n\xff' text; cd ..; dfs snapshot create p b
        is 'modified  chmod
modified  edited
removed   gone
added     in/
added     in/f
renamed   big/ -> large/
renamed   moved -> large/sub/moved
added     link
added     odd\n\xff
removed   old/
removed   old/sub/
removed   old/sub/f
renamed   two/ -> one/
modified  saved
added     secret/new
renamed   one/ -> two/' dfs snapshot diff p a b
        is '["chmod",["attributes"]]
["edited",["data","mtime"]]
["saved",["replaced"]]' json '.changes[] | [.path, .differences]' snapshot diff p a b --only modified
        is 'renamed   large/ -> big/' bash -c 'dfs snapshot diff p b a | grep big/$'; is '' dfs snapshot diff p b b

        # The manual's command updates a copy completely, and leaves the other files alone.
        kept=$(stat -c '%i %z' "$LOCAL/copy/kept"); dfs snapshot diff p a b --null > "$LOCAL/changes"
        (cd p/.snapshots/b && while IFS= read -rd '' f; do [[ -e $f || -L $f ]] || rm -rf "$LOCAL/copy/$f"; done) < "$LOCAL/changes"
        rsync -aHAXSI --numeric-ids --from0 --files-from="$LOCAL/changes" --ignore-missing-args --force p/.snapshots/b/ "$LOCAL/copy/"
        touch -r p/.snapshots/b "$LOCAL/copy"; is '' rsync -naHAXci --delete p/.snapshots/b/ "$LOCAL/copy"; is "$kept" stat -c '%i %z' "$LOCAL/copy/kept"
        is $'odd\n\xef\xbf\xbd' json '.changes[].path | select(startswith("odd"))' snapshot diff p a b

        # A user without a credential gets neither the names in a private directory, nor its contents as removals.
        seen() { as 5001 dfs snapshot diff p "$@" || test $? = 1; }
        fails 'may not list' as 5001 dfs snapshot diff p a b; is false jq .complete <(seen a b --json)
        is "$(dfs snapshot diff p a b | sed 's|added     secret/new|modified  secret/|')" seen a b
        chmod 700 p/one; mv p/secret/key p/key; mv p/large p/secret/; echo more >> p/kept; mv p/kept p/renamed
        cp -al p/two p/twin; rm -r p/two; mv p/twin p/two; dfs snapshot create p c
        is 'added     key
removed   large/
removed   large/sub/
removed   large/sub/f
removed   large/sub/moved
modified  one/
renamed   kept -> renamed
modified  renamed
modified  secret/
modified  two/' seen b c
        chmod 700 p; fails 'ermission denied' as 5002 dfs snapshot diff p a b; chmod 755 p
        fails 'has no snapshot named d' dfs snapshot diff p a d; fails 'either' dfs --json snapshot diff p a b --null"#,
    );
    // More than one page, against the live tree, from a new leader.
    cluster.dev("kill", &[&cluster.leader()]);
    shell.run(
        r#"(cd p/many; seq 1100 | xargs chmod 600); is 1100 json '.changes | length' snapshot diff p c
        is 3 json '.snapshots | length' snapshot list p; is 3 status .protection.snapshots"#,
    );
}
