#!/usr/bin/env python3
"""Checks docs/design/invariants.md against the repository.

Fails if a rule code is cited but not defined, if a rule names no test, or if a named test or oracle does not exist.
A rule is a list item `- **I1.** ...` with the sub-items `- Tests: ...` and, optionally, `- Oracle: ...`.
Also fails if the table of tests/GUARANTEES.md names a test that does not exist.
"""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PAGE = "docs/design/invariants.md"
GUARANTEES = "tests/GUARANTEES.md"
# Shorter names in that table are modules.
GUARANTEE_TEST = re.compile(r"`([a-z0-9]+(?:_[a-z0-9]+){2,})`")
CODE = re.compile(r"\b[ILRFBDGN][0-9]{1,2}\b|(?<=[(*])[SE][0-9]\b")
RULE = re.compile(r"^- \*\*(\w+)\.\*\*(.*(?:\n  .*)*)", re.MULTILINE)
# Other attributes and comments may stand between the test attribute and the function.
TEST = re.compile(r"#\[(?:tokio::)?test\b.*\n(?:\s*(?:#\[|//).*\n)*\s*(?:async )?fn (\w+)")
FUNCTION = re.compile(r"\bfn (\w+)")
ORACLE_FILE = re.compile(r"tests/src/(sim|model)[/.]")


def read_files() -> dict[str, str]:
    """Returns the sources, scripts and pages by path, including files that are not yet committed."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.rs", "*.md", "*.sh", "*.py"]
    paths = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout.split("\0")
    # The browser's tests press function keys, whose names look like rule codes.
    paths = [path for path in paths if path != "tests/gateway/test_browser.py"]
    return {path: (ROOT / path).read_text(encoding="utf-8") for path in paths if (ROOT / path).is_file()}


def names(rule: str, label: str) -> list[str]:
    """Returns the names in backticks in the rule's sub-item with this label."""
    items = re.findall(rf"^  - {label}:(.*(?:\n    .*)*)", rule, re.MULTILINE)
    return re.findall(r"`([^`]+)`", "".join(items))


def check(files: dict[str, str]) -> list[str]:
    """Returns one line per defect."""
    tests = {name for path, text in files.items() if path.endswith(".rs") for name in TEST.findall(text)}
    oracles = {name for path, text in files.items() if ORACLE_FILE.match(path) for name in FUNCTION.findall(text)}
    errors: list[str] = []
    defined: set[str] = set()
    for code, rule in RULE.findall(files[PAGE]):
        if code in defined:
            errors.append(f"{PAGE}: {code} is defined twice")
        defined.add(code)
        named_tests, named_oracles = names(rule, "Tests"), names(rule, "Oracle")
        if not named_tests and not named_oracles:
            errors.append(f"{PAGE}: {code} names no test")
        errors += [f"{PAGE}: {code}: there is no test function {name}" for name in named_tests if name not in tests]
        errors += [f"{PAGE}: {code}: the simulator has no function {name}" for name in named_oracles if name not in oracles]
    table = files[GUARANTEES].split("\n## ")[0]
    errors += [f"{GUARANTEES}: there is no test function {name}" for name in GUARANTEE_TEST.findall(table) if name not in tests]
    for path, text in files.items():
        for number, line in enumerate(text.splitlines(), 1):
            errors += [f"{path}:{number}: {code} is not defined in {PAGE}" for code in CODE.findall(line) if code not in defined]
    return errors


def main() -> int:
    files = read_files()
    errors = [f"{page} is missing" for page in (PAGE, GUARANTEES) if page not in files] or check(files)
    for error in errors:
        print(error, file=sys.stderr)
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
