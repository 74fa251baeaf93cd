"""Checks the manual's links and runs its examples. Started by test-manual.sh; CONTRIBUTING.md describes the notation."""

import argparse
import fnmatch
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
GUIDE = ROOT / "docs/guide"
HOSTS = ["master1", "master2", "master3", "chunk1", "chunk2", "chunk3", "chunk4", "client1", "client2", "laptop"]


def with_rare_cases(page: Path) -> list[Path]:
    """Returns a page of the guide, followed by the reference page of the same name, whose examples continue it."""
    rare = ROOT / "docs/reference" / page.name
    return [page, rare] if rare.exists() else [page]


# These pages share one cluster and run in this order. All others, and all blocks for the laptop alone, run beside them.
CLUSTER_PAGES = [
    page
    for name in ["install", "mounting", "replication", "monitoring", "security", "operations", "troubleshooting", "disaster-recovery", "masters", "gateway"]
    for page in with_rare_cases(GUIDE / f"{name}.md")
]
# Blocks that are not run here. The tests in tests/gateway run the Python ones.
DATA_LANGUAGES = {"text", "toml", "ini", "yaml", "json", "fstab", "python"}
# Commands that build or install, by prefix, and the test that must contain the whole command.
DELEGATED = {
    "scripts/test.sh": ".ci/run",
    "scripts/quickstart.sh": "scripts/test.sh",
    "cargo install ": "scripts/test-install.sh",
    "scripts/release.sh": "scripts/test-long.sh",
    "dpkg -i dfs-gateway_": "scripts/systemd/gateway.sh",
    "dpkg -i ": "scripts/systemd/setup.sh",
    **dict.fromkeys(["helm ", "kubectl ", "podman ", "scripts/build-image.sh", "mkdir /mnt/dfs/app"], "scripts/test-kubernetes.sh"),
    **dict.fromkeys(["mkdir -m 700 /mnt/dfs/kubernetes", "dfs token create --role client --path /kubernetes"], "scripts/test-kubernetes.sh"),
    "umount --lazy --quiet /var/lib/dfs-csi/": "scripts/test-kubernetes.sh",
    **dict.fromkeys(["chmod 755 /usr/local/sbin/link-snapshots", "smbpasswd ", "smbcontrol ", "smbclient "], "scripts/test-samba.sh"),
    **dict.fromkeys(["sysctl -p /etc/sysctl.d/90-nfs.conf", "exportfs ", "mount -t nfs "], "scripts/test-nfs.sh"),
}
# Pages whose commands need more than a container offers, and the test that reads the page and runs all of them.
DELEGATED_PAGES = {"docs/guide/encryption.md": "scripts/test-encryption.sh"}
CRATES = {"dfs-client": "dfs-fuse", "dfs-tools": "dfs-cli"}
PROMPT = re.compile(r"([\w\[\]-]*)# (.+)")
TIMEOUT_S = 75


class Failure(Exception):
    """A defect in the manual or a failed example."""


@dataclass
class Example:
    where: str
    hosts: list[str]
    command: str
    comment: str
    sample: list[int] = field(default_factory=list)
    output: str = ""

    def delegate(self) -> str | None:
        by_prefix = (test for prefix, test in DELEGATED.items() if self.command.startswith(prefix))
        return DELEGATED_PAGES.get(self.where.partition(":")[0]) or next(by_prefix, None)


@dataclass
class Block:
    examples: list[Example] = field(default_factory=list)
    expected: list[str] = field(default_factory=list)


def parse_command(where: str, line: str) -> Example:
    prompt = PROMPT.fullmatch(line)
    if not prompt or not (hosts := fnmatch.filter(HOSTS, prompt[1] or "laptop")):
        raise Failure(f"{where}: expected the prompt of a known host, such as `master1# `")
    command, _, comment = prompt[2].partition(" # ")
    return Example(where, hosts, command.strip(), comment)


def parse_block(name: str, language: str, lines: list[tuple[int, str]]) -> Block:
    examples: list[Example] = []
    in_heredoc = False
    for number, line in lines:
        where = f"{name}:{number + 1}"
        if language in DATA_LANGUAGES:
            if re.match(r"(\w*[#$] )?(sudo|dfs|dfs-\w+|systemctl|mount|curl) [a-z-]", line):
                raise Failure(f"{where}: a command in a `{language}` block is not tested; use `console`")
        elif language not in ("sh", "console"):
            raise Failure(f"{where}: the block's language must be sh, console or one of {sorted(DATA_LANGUAGES)}")
        elif in_heredoc:
            examples[-1].command += "\n" + line
            in_heredoc = line != "EOF"
        elif language == "sh" or not examples or re.match(r"\S*[#$] (?!HELP |TYPE )", line):
            examples.append(parse_command(where, "# " + line if language == "sh" else line))
            in_heredoc = line.endswith(("<<EOF", "<<'EOF'"))
        else:
            examples[-1].sample.append(number)
    return Block(examples)


def parse_page(page: Path) -> list[Block]:
    name = str(page.relative_to(ROOT))
    blocks: list[Block] = []
    body: list[tuple[int, str]] = []
    fence = None
    previous = ""
    for number, line in enumerate(page.read_text().splitlines()):
        where = f"{name}:{number + 1}"
        if fence and line.strip() == fence[2]:
            blocks.append(parse_block(name, fence[3], body))
            fence, body = None, []
        elif fence:
            body.append((number, line.removeprefix(fence[1])))
        elif note := re.fullmatch(r"<!-- test: (.+) -->", line):
            blocks.append(Block([parse_command(where, note[1])]))
        elif (note := re.fullmatch(r"<!-- expect: (.+) -->", line)) and blocks and blocks[-1].examples:
            blocks[-1].expected.append(note[1])
        elif not (fence := re.fullmatch(r"([ >]*)(```|~~~)(.*)", line)) and (
            "<!--" in line or (line.startswith(("    ", "\t")) and not previous)
        ):
            raise Failure(f"{where}: unknown annotation or indented code block")
        previous = line
    if fence:
        raise Failure(f"{name}: unclosed code block")
    return blocks


def script_code(name: str) -> str:
    """Returns a script without its comments and the directory of its packages."""
    code = re.sub(r"(?m)(^|\s)#.*|/packages/(previous/)?", "", (ROOT / name).read_text())
    # A script can also take a command from a page.
    for pattern, page in re.findall(r"grep -m 1 '(.+?)' \S*?(docs/\S+\.md)", code):
        if line := re.search(pattern + ".*", (ROOT / page).read_text(), re.MULTILINE):
            code += line[0] + "\n"
    return code


def check_coverage(page: Path, blocks: list[Block]) -> list[str]:
    errors = []
    for example in (example for block in blocks for example in block.examples):
        if test := example.delegate():
            # No further arguments may follow, except a directory or a package revision.
            wanted = str(page.relative_to(ROOT)) if test in DELEGATED_PAGES.values() else example.command
            if not re.search(re.escape(wanted) + r'(?m:"? *($|[>|;&)"\d]))', script_code(test)):
                errors.append(f"{example.where}: {test} does not run `{example.command}`")
            callers = "".join(map(script_code, [".ci/run", "scripts/test.sh", "scripts/test-long.sh", "scripts/test-systemd.sh"]))
            if test != ".ci/run" and test.removeprefix("scripts") not in callers:
                errors.append(f"{example.where}: no test suite runs {test}")
        elif page not in CLUSTER_PAGES and example.hosts != ["laptop"]:
            errors.append(f"{example.where}: the page uses the cluster; add it to CLUSTER_PAGES")
    return errors


def prose(page: Path) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text())


def anchors(page: Path) -> set[str]:
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in re.findall(r"(?m)^#+ (.+)", prose(page))}


def check_links() -> list[str]:
    pages = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/*.md")])
    errors, linked = [], {ROOT / "README.md"}
    for page in pages:
        for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", prose(page)):
            path, _, anchor = link.partition("#")
            target = (page.parent / path).resolve() if path else page
            if path:
                linked.add(target)
            if not target.exists() or (anchor and anchor not in anchors(target)):
                errors.append(f"{page.relative_to(ROOT)}: broken link {link}")
        for source in re.findall(r"`((?:dfs-[a-z]+|tests|scripts|packaging)/[\w./-]+)[` ]", prose(page)):
            if not (ROOT / source).exists():
                errors.append(f"{page.relative_to(ROOT)}: {source} does not exist")
    return errors + [f"{page.relative_to(ROOT)}: no page links here" for page in pages if page not in linked]


def check_inline_commands(page: Path, binaries: Path) -> list[str]:
    """Checks that the subcommands and flags named in running text exist."""
    errors = []
    for command, rest in sorted(set(re.findall(r"`(dfs(?:-master|-chunkserver|-fuse|-gateway)?(?:\s+[a-z][a-z-]+){0,2})(\s[^`]*)?`", prose(page)))):
        program, *words = command.split()
        usage = subprocess.run([binaries / program, *words, "--help"], capture_output=True, text=True, check=False)
        if usage.returncode or set(re.findall(r"--[a-z-]+", rest)) - set(re.findall(r"--[a-z-]+", usage.stdout)):
            errors.append(f"{page.relative_to(ROOT)}: unknown command or flag in `{command}{rest}`")
    return errors


def contains(output: str, text: str) -> bool:
    return text in " ".join(output.split())


@dataclass
class Lab:
    """The containers, by the process ID of their init."""

    pids: dict[str, str]
    binaries: Path

    def enter(self, host: str) -> list[str]:
        environment = ["PATH=/usr/sbin:/usr/bin", "HOME=/root", "USER=root", "LANG=C.UTF-8"]
        return ["nsenter", "-t", self.pids[host], "-m", "-u", "-i", "-n", "-p", "-r", "-w", "env", "-i", *environment]

    def shell(self, host: str, command: str, stdin: bytes = b"") -> tuple[int, str]:
        # A pipe would stay open in the daemons that the command starts.
        with tempfile.TemporaryFile("a+", errors="replace") as output:
            line = [*self.enter(host), "timeout", "-k", "5", str(TIMEOUT_S), "bash", "-eo", "pipefail", "-c", command]
            code = subprocess.run(line, input=stdin, stdout=output, stderr=output, check=False).returncode
            output.seek(0)
            return code, output.read()

    def install(self, host: str, package: str) -> None:
        """Stands in for dpkg: installs the package's binaries, units and configuration, and runs its postinst."""
        crate = ROOT / CRATES.get(package, package)
        for source, target, mode in tomllib.loads((crate / "Cargo.toml").read_text())["package"]["metadata"]["deb"]["assets"]:
            name = Path(source).name
            path = "/" + target + (name if target.endswith("/") else "")
            if name.startswith("mount.") and "sbin/" in path:
                subprocess.run([*self.enter(host), "ln", "-s", "/usr/bin/dfs-fuse", path], check=True)
            elif not path.startswith("/usr/share/"):
                data = (self.binaries / name if "/stage/bin/" in source else crate / source).read_bytes()
                subprocess.run([*self.enter(host), "install", "-Dm", mode, "/dev/stdin", path], input=data, check=True)
        postinst = ROOT / "packaging/deb" / package / "postinst"
        if postinst.exists():
            subprocess.run([*self.enter(host), "sh", "-c", postinst.read_text(), "postinst", "configure"], check=True)

    def copy(self, source: str, name: str, host: str) -> None:
        """Stands in for scp: copies a file between the working directories of two hosts."""
        data = subprocess.run([*self.enter(source), "cat", name], stdout=subprocess.PIPE, check=True).stdout
        subprocess.run([*self.enter(host), "install", "-m", "600", "/dev/stdin", name], input=data, check=True)

    def run_example(self, host: str, example: Example, previous: str) -> None:
        command = example.command
        if example.delegate():
            for package in re.findall(r"(\S+)_\*\.deb", command) if host != "laptop" else []:
                self.install(host, package)
            return
        if copied := re.fullmatch(r"scp (\w+):(\S+) \.", command):
            self.copy(copied[1], copied[2], host)
            return
        stdin = b""
        if piped := re.fullmatch(r"(.+) \| ssh root@(\w+) (.+)", command):
            source = subprocess.run([*self.enter(host), "bash", "-c", piped[1]], capture_output=True, check=False)
            if source.returncode:
                raise Failure(f"{example.where}: `{piped[1]}` on {host} failed: {source.stderr.decode()}")
            stdin, host, command = source.stdout, piped[2], piped[3]
        if index := re.search(r"--accept-metadata-loss (\d+)", previous):
            command = command.replace("INDEX", index[1])
        until = re.search(r'repeat until "(.+)"', example.comment)
        exits = re.search(r"exits (\d+)", example.comment)
        start = time.monotonic()
        while True:
            code, example.output = self.shell(host, command, stdin)
            done = not until or contains(example.output, until[1])
            elapsed = time.monotonic() - start
            if done or elapsed > TIMEOUT_S:
                break
            time.sleep(0.5)
        print(f"[{elapsed:4.1f} s] {host}# {command}\n{example.output}", end="", flush=True)
        if not done or code != (int(exits[1]) if exits else 0):
            raise Failure(f"{example.where}: `{command}` on {host} " + (f"exited with {code}" if done else "never gave the awaited output"))

    def run(self, blocks: list[Block]) -> list[str]:
        """Runs blocks in order, up to the first failed command."""
        errors: list[str] = []
        previous = ""
        for block in blocks:
            for example in block.examples:
                try:
                    for host in example.hosts:
                        self.run_example(host, example, previous)
                except Failure as failure:
                    return [*errors, str(failure)]
                previous = example.output
            output = "".join(example.output for example in block.examples)
            errors += [f"{block.examples[0].where}: the output lacks `{text}`" for text in block.expected if not contains(output, text)]
        return errors


def lanes(pages: dict[Path, list[Block]]) -> list[list[Block]]:
    """Returns the blocks for the cluster and those for the laptop, each in order. A page may have both."""
    cluster: list[Block] = []
    laptop: list[Block] = []
    for page in [*CLUSTER_PAGES, *(page for page in pages if page not in CLUSTER_PAGES)]:
        for block in pages.get(page, []):
            (laptop if all(example.hosts == ["laptop"] for example in block.examples) else cluster).append(block)
    return [cluster, laptop]


def update_samples(page: Path, blocks: list[Block], source: str) -> None:
    if page.read_text() != source:
        raise Failure(f"{page} changed during the run and was not updated")
    lines = source.splitlines()
    for example in reversed([example for block in blocks for example in block.examples]):
        if example.sample and example.output:
            lines[example.sample[0] : example.sample[-1] + 1] = [line.rstrip() for line in example.output.rstrip().splitlines()]
    page.write_text("\n".join(lines) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path)
    parser.add_argument("--hosts", nargs="+", metavar="NAME=PID")
    parser.add_argument("--update", nargs="*", default=[], type=lambda name: Path(name).resolve())
    parser.add_argument("--only", nargs="+", default=[], type=lambda name: Path(name).resolve())
    args = parser.parse_args()
    known = [ROOT / "README.md", *(page for guide in sorted(GUIDE.rglob("*.md")) for page in with_rare_cases(guide))]
    if unknown := {*args.update, *args.only, *CLUSTER_PAGES} - set(known):
        raise Failure(f"{min(unknown)} is not a page of the guide")
    chosen = {page.name for page in args.only} | ({"install.md"} if set(args.only) & set(CLUSTER_PAGES) else set())
    pages = {page: parse_page(page) for page in known if not chosen or page.name in chosen}
    sources = {page: page.read_text() for page in args.update}
    errors = check_links() + [error for page, blocks in pages.items() for error in check_coverage(page, blocks)]
    if args.hosts:
        errors += [error for page in pages for error in check_inline_commands(page, args.bin)]
        lab = Lab(dict(host.split("=") for host in args.hosts), args.bin)
        with ThreadPoolExecutor() as pool:
            for failures in pool.map(lab.run, lanes(pages)):
                errors += failures
        for page, source in sources.items():
            update_samples(page, pages[page], source)
    if errors:
        raise Failure("\n".join(errors))
    delegated = [bool(example.delegate()) for blocks in pages.values() for block in blocks for example in block.examples]
    print(f"manual: {delegated.count(False)} commands {'passed' if args.hosts else 'found'}, {sum(delegated)} covered by other tests")


if __name__ == "__main__":
    try:
        main()
    except Failure as error:
        sys.exit(str(error))
