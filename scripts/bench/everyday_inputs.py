"""Generates the inputs of everyday.py on a local disk: a source tree, its archive and repository, and a wheel.

Usage: everyday_inputs.py DIRECTORY SCALE_PERCENT
The names and contents depend only on the scale, so that counts of round trips compare between machines.
"""

import base64
import hashlib
import json
import os
import random
import subprocess
import sys
import zipfile
from dataclasses import asdict, dataclass
from pathlib import Path

PACKAGE = "everyday_package"
WHEEL = f"{PACKAGE}-1.0-py3-none-any.whl"
MODULES_PER_SUBPACKAGE = 15
FUNCTIONS_PER_MODULE = 40
# Keeps the user's settings, such as core.fsync or PYTHONPYCACHEPREFIX, out of the measurement.
ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "LC_ALL": "C",
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_CONFIG_NOSYSTEM": "1",
    "PIP_CONFIG_FILE": os.devnull,
}


@dataclass(frozen=True)
class Counts:
    entries: int
    files: int
    commits: int
    modules: int

    @staticmethod
    def at_scale(percent: int) -> "Counts":
        return Counts(*(max(count * percent // 100, 2) for count in (829, 1000, 100, 150)))

    @staticmethod
    def load(inputs: Path) -> "Counts":
        return Counts(**json.loads((inputs / "counts.json").read_text()))


def run(*command: str | Path) -> str:
    """Returns the command's output. Exits if the command fails."""
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"`{' '.join(map(str, command))}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def make_tree(top: Path, entries: int) -> None:
    """Makes a tree like a source checkout: 7% directories, 1% symbolic links, and files with a median of 5 kB."""
    rng = random.Random(1)
    directories = [top]
    top.mkdir()
    for number in range(entries * 7 // 100):
        directories.append(rng.choice(directories) / f"dir{number}")
        directories[-1].mkdir()
    links = entries // 100
    files = []
    for number in range(entries - (len(directories) - 1) - links):
        # Each directory gets a file, because git does not store empty ones.
        parent = directories[number] if number < len(directories) else rng.choice(directories)
        size = min(int(rng.lognormvariate(8.5, 1.3)), 512 << 10)
        files.append(parent / f"file{number}.h")
        files[-1].write_text(rng.randbytes(size // 2).hex("\n", 40))
        files[-1].chmod(0o755 if number % 20 == 0 else 0o644)
    for target in rng.sample(files, links):
        target.with_suffix(".link").symlink_to(target.name)


def make_repository(repository: Path, tree: Path) -> None:
    git = ("git", f"--git-dir={repository}", "-c", "user.name=bench", "-c", "user.email=bench@example.org")
    run(*git, "init", "--bare", "--initial-branch=main")
    run(*git, f"--work-tree={tree}", "add", "--all")
    run(*git, f"--work-tree={tree}", "commit", "--message=Add the tree")
    run(*git, "repack", "-ad")


def package_sources(modules: int) -> dict[str, str]:
    """Returns a package whose import loads every module. Its TOTAL is the sum of the modules' numbers."""
    sources = {f"{PACKAGE}/__init__.py": "TOTAL = 0\n"}
    for number in range(modules):
        part = f"part{number // MODULES_PER_SUBPACKAGE}"
        functions = (
            f'\n\ndef function{index}(values):\n    """Scales the values."""\n'
            f"    return [value * {index} + NUMBER for value in values]\n"
            for index in range(FUNCTIONS_PER_MODULE)
        )
        sources[f"{PACKAGE}/{part}/__init__.py"] = f'"""The subpackage {part}."""\n'
        sources[f"{PACKAGE}/{part}/module{number}.py"] = f"NUMBER = {number}\n" + "".join(functions)
        sources[f"{PACKAGE}/__init__.py"] += f"from .{part} import module{number}\nTOTAL += module{number}.NUMBER\n"
    return sources


def make_wheel(path: Path, modules: int) -> None:
    info = f"{PACKAGE}-1.0.dist-info"
    members = package_sources(modules)
    members[f"{info}/METADATA"] = f"Metadata-Version: 2.1\nName: {PACKAGE}\nVersion: 1.0\n"
    members[f"{info}/WHEEL"] = "Wheel-Version: 1.0\nGenerator: bench\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    record = ""
    for name, text in members.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
        record += f"{name},sha256={digest},{len(text)}\n"
    members[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n"
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as wheel:
        for name, text in members.items():
            wheel.writestr(name, text)


def main(inputs: Path, counts: Counts) -> None:
    os.umask(0o022)
    inputs.mkdir()
    (inputs / "counts.json").write_text(json.dumps(asdict(counts)))
    make_tree(inputs / "tree", counts.entries)
    run("tar", "--sort=name", "-C", inputs / "tree", "-cf", inputs / "tree.tar", ".")
    make_repository(inputs / "tree.git", inputs / "tree")
    make_wheel(inputs / WHEEL, counts.modules)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Counts.at_scale(int(sys.argv[2])))
