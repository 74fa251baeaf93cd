"""What the file browser says about recovery, and its actions on nested matches of a search."""

import re

from playwright.sync_api import expect
from web_client import Web, create


def test_dialogs_say_who_can_restore(cluster, gateway, account, open_tab, tmp_path):
    mate = cluster.account(root=f"/home/{account.name}")
    account.home.chmod(0o777)
    Web.login(gateway, account).put("theirs.txt", b"theirs")
    Web.login(gateway, mate).put("mine.txt", b"mine")
    (account.home / "theirs.txt").chmod(0o666)
    only = f"Only its owner, {account.name}, or an administrator can"
    tab = open_tab().login(mate)
    tab.allowed = ["409"]

    for name in ("mine.txt", "theirs.txt"):
        (tmp_path / name).write_bytes(b"new contents")
        tab.upload(tmp_path / name)
        expect(tab.dialog).to_contain_text(f"“{name}” already exists")
        assert "it is kept as an earlier version" in tab.dialog.inner_text()
        assert (f"{only} restore it." in tab.dialog.inner_text()) == (name == "theirs.txt")
        tab.confirm("Replace")
        expect(tab.row(name)).to_contain_text(re.compile(r"12\sB"))
    tab.act("theirs.txt", "Versions")
    expect(tab.dialog).to_contain_text(f"{only} see and restore")
    assert "no earlier versions" not in tab.dialog.inner_text()
    tab.confirm("Close")
    for name, text in [("theirs.txt", f"{only} restore it."), ("mine.txt", "You can restore your own files")]:
        tab.act(name, "Delete")
        expect(tab.dialog).to_contain_text(text)
        tab.confirm("Cancel")


def test_restores_count_what_other_users_own(cluster, gateway, account, open_tab):
    mate = Web.login(gateway, cluster.account(root=f"/home/{account.name}"))
    account.home.chmod(0o777)
    for top in "undone", "restored":
        create(account, {f"{top}/mine": b""})
        (account.home / top).chmod(0o777)
        mate.put(f"{top}/sub/theirs", b"")
        (account.home / top / "sub").chmod(0o777)
        Web.login(gateway, account).put(f"{top}/sub/mine", b"")
    tab = open_tab().login(account)
    for top in "restored", "undone":
        tab.act(top, "Delete")
        tab.confirm("Delete")
        tab.says(f"Deleted “{top}”. Undo will not bring back 3 items")
    tab.button("Undo")
    tab.says("3 items could not be restored")
    tab.link("Trash")
    tab.act("restored", "Restore")
    tab.says("stayed in the trash until other users restore theirs")
    tab.says("in “restored”")
    assert [path.name for path in (account.home / "restored").iterdir()] == ["mine"]


def test_folder_and_its_contents_count_as_one_item(gateway, account, open_tab):
    create(account, {"src/plan/deep/plan.txt": b"p", "src/plans.txt": b"s", "copies": None, "moved": None})
    web, tab = Web.login(gateway, account), open_tab().login(account)

    def act(folder, action):
        tab.page.goto(f"{gateway.web_url}/#/files/{folder}")
        tab.shows("plan", "plans.txt")
        tab.page.get_by_role("searchbox").fill("plan")
        tab.keys("Enter")
        tab.row("plan.txt").click()
        tab.keys("Control+a")
        tab.button(action)

    for action, target, report in [("Copy", "copies", "Copied"), ("Move", "moved", "Moved")]:
        act("src", action)
        tab.dialog.get_by_role("button", name="Parent folder").click()
        tab.confirm(target)
        expect(tab.dialog).to_contain_text("No folders")
        tab.confirm(f"{action} here")
        expect(tab.page.get_by_text(f"{report} ")).to_have_text(f"{report} 2 items to {target}.")
        assert web.zip(target) == {"plan/": b"", "plan/deep/": b"", "plan/deep/plan.txt": b"p", "plans.txt": b"s"}
    act("moved", "Delete")
    tab.confirm("Delete")
    tab.says("Deleted 2 items.")
    assert web.names("moved") == []
