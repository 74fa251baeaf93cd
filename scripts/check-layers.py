"""Checks that dependencies between the folders of a crate point one way.

Usage: check-layers.py CRATE_DIRECTORY...

The crate's layers.toml has three lists. Modules are paths below src/, without `.rs`, and include their submodules. The longest
match wins.

  types        Types with `impl` blocks in several folders. A call of one of their methods depends on the folder that defines it.
  dispatchers  Modules that route inputs to the folders. They may use any folder, and any folder may use them.
  layers       Folders from top to bottom. A folder may use only itself and later ones. "*" stands for all unlisted modules.

Every other module is an error, except lib.rs and main.rs. Test code is ignored. The check reads the source as text: it follows
`crate::`, `super::` and `self::` paths, `use` trees and re-exports, and recognises a method by its name.
"""

import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

Module = tuple[str, ...]

NOT_CODE = re.compile(r"//[^\n]*|r(#+)\".*?\"\1|\"(?:\\.|[^\"\\])*\"|'(?:\\.|[^'\\])'", re.DOTALL)
USE = re.compile(r"\b(pub(?:\([^)]*\))? )?use ([^;]+);")
FUNCTION = re.compile(r"\bfn (\w+)")


def block_end(code: str, start: int) -> int:
    """Returns the position after the item at `start`, which ends with a block or a semicolon."""
    depth = 0
    for mark in re.compile(r"[{};]").finditer(code, start):
        depth += {"{": 1, "}": -1, ";": 0}[mark[0]]
        if depth <= 0:
            return mark.end()
    return len(code)


def production_code(path: Path) -> str:
    """Returns the source without comments, literals and tests. Line numbers are preserved."""
    code = NOT_CODE.sub(lambda found: "\n" * found[0].count("\n"), path.read_text())
    while (start := code.find("#[cfg(test)]")) >= 0:
        end = block_end(code, start)
        code = code[:start] + "\n" * code.count("\n", start, end) + code[end:]
    return code


def use_tree(tree: str) -> Iterator[tuple[str, Module]]:
    """Yields each name that a `use` declaration binds, with its path."""
    stack: list[Module] = [()]
    path: Module = ()
    alias = ""
    for token in re.findall(r"as \w+|\w+|[{},*]", tree + ","):
        if token == "{":
            stack.append(path)
        elif token in ",}":
            if len(path) > len(stack[-1]):
                path = path[:-1] if path[-1] == "self" else path
                yield alias or path[-1], path
            if token == "}":
                stack.pop()
            path, alias = stack[-1], ""
        elif token.startswith("as "):
            alias = token[3:]
        else:
            path += (token,)


class Crate:
    def __init__(self, directory: Path) -> None:
        config = tomllib.loads((directory / "layers.toml").read_text())
        self.types: list[str] = config["types"]
        self.layers: list[str] = config["layers"]
        self.dispatchers: list[str] = config["dispatchers"]
        self.files: dict[Module, Path] = {}
        root = ("lib",) if (directory / "src/lib.rs").exists() else ("main",)
        for path in sorted((directory / "src").rglob("*.rs")):
            module = path.relative_to(directory / "src").with_suffix("").parts
            if "tests" not in module and (module == root or module != ("main",)):
                self.files[() if module == root else module] = path
        self.code = {module: production_code(path) for module, path in self.files.items()}
        self.imports = {
            module: {name: self.absolute(module, path) for use in USE.finditer(code) for name, path in use_tree(use[2])}
            for module, code in self.code.items()
        }

    def folder(self, module: Module) -> str | None:
        prefixes = ["/".join(module[:length]) or "*" for length in range(len(module), -1, -1)] if module else []
        folder = next((prefix for prefix in prefixes if prefix in self.layers or prefix in self.dispatchers), None)
        # A new sibling of the layers must not become a dispatcher through their common parent.
        is_parent = folder in self.dispatchers and any(layer.startswith(f"{folder}/") for layer in self.layers)
        return None if is_parent and folder != "/".join(module) else folder

    def absolute(self, module: Module, path: Module) -> Module:
        """Returns the path from the crate's root, or nothing if it is not in this crate."""
        if path[0] == "crate":
            return path[1:]
        if path[0] not in ("self", "super") and (*module, path[0]) not in self.files:
            return ()
        for part in path:
            module = module[:-1] if part == "super" else module if part == "self" else (*module, part)
        return module

    def definer(self, path: Module) -> Module:
        """Returns the module that defines an item, following re-exports."""
        length = max(length for length in range(len(path) + 1) if path[:length] in self.files)
        module, rest = path[:length], path[length:]
        target = self.imports[module].get(rest[0]) if rest else None
        return self.definer(target + rest[1:]) if target and target != path[: length + 1] else module

    def methods(self) -> tuple[dict[str, set[Module]], set[str]]:
        """Returns the modules that define each method of the listed types, and the names of all other functions."""
        header = re.compile(rf"(?m)^impl(?:<[^{{]*?>)? (?:{'|'.join(self.types)})\b")
        methods: dict[str, set[Module]] = {}
        others: set[str] = set()
        for module, code in self.code.items():
            while self.types and (block := header.search(code)):
                end = block_end(code, block.start())
                for name in FUNCTION.findall(code, block.start(), end):
                    methods.setdefault(name, set()).add(module)
                code = code[: block.start()] + code[end:]
            others.update(FUNCTION.findall(code))
        return methods, others

    def dependencies(self) -> Iterator[tuple[Module, int, str, set[Module]]]:
        """Yields the user, the position, the name and the candidate definers of each reference."""
        methods, others = self.methods()
        holders = {"self", "this", *(name.lower() for name in self.types)}
        for module, code in self.code.items():
            for use in USE.finditer(code):
                for name, path in use_tree(use[2]):
                    yield module, use.start(), name, {self.definer(self.absolute(module, path))}
            body = USE.sub(lambda use: " " * len(use[0]), code)
            for found in re.finditer(r"(?<![\w:])(?<!\(in )\w+(?:::\w+)+", body):
                first, *rest = path = tuple(found[0].split("::"))
                imported = self.imports[module].get(first)
                if first in self.types and rest[0] in methods:
                    yield module, found.start(), found[0], methods[rest[0]]
                else:
                    target = (*imported, *rest) if imported else self.absolute(module, path)
                    yield module, found.start(), found[0], {self.definer(target)}
            for call in re.finditer(r"(\w*)\s*\.(\w+)(?:::<[^(]*>)?\(", body):
                receiver, name = call[1], call[2]
                if name not in methods or receiver not in holders:
                    continue
                # `self` may be another type with a method of the same name.
                impl = re.findall(r"(?m)^impl\b.*", body[: call.start()])
                if receiver != "self" or name not in others or any(re.search(rf" {kind}\b", impl[-1]) for kind in self.types if impl):
                    yield module, call.start(2), f"{name}()", methods[name]

    def errors(self) -> Iterator[str]:
        for name in self.layers + self.dispatchers:
            if name != "*" and tuple(name.split("/")) not in self.files:
                yield f"{self.files[()].parent.parent}/layers.toml: there is no module {name}"
        for module, path in self.files.items():
            if module and not self.folder(module):
                yield f"{path}: the module is not in layers.toml"
        rank = {name: index for index, name in enumerate(self.layers)}
        for module, position, name, definers in self.dependencies():
            user, used = self.folder(module), [self.folder(definer) for definer in sorted(definers)]
            if user in rank and all(folder in rank and rank[folder] < rank[user] for folder in used):
                line = self.code[module].count("\n", 0, position) + 1
                yield f"{self.files[module]}:{line}: {user} uses {name} of {used[0]}, which is above it"


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    errors = [error for directory in sys.argv[1:] for error in Crate(Path(directory)).errors()]
    if errors:
        sys.exit("\n".join(dict.fromkeys(errors)))
    print(f"dependencies point one way in {', '.join(sys.argv[1:])}")


if __name__ == "__main__":
    main()
