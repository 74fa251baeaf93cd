"""Prints the files of a copy that have data in a hole of the original. Usage: holes.py ORIGINAL COPY"""

import os
import sys
from pathlib import Path


def extents(path):
    with path.open("rb", buffering=0) as file:
        end = 0
        while True:
            try:
                start = file.seek(end, os.SEEK_DATA)
            except OSError:
                return
            end = file.seek(start, os.SEEK_HOLE)
            yield start, end


original, copy = map(Path, sys.argv[1:])
for directory, _, names in os.walk(original):
    for path in (Path(directory, name) for name in names):
        if path.is_file() and not path.is_symlink() and path.stat().st_size > 4096:
            data = list(extents(path))
            for start, end in extents(copy / path.relative_to(original)):
                if not any(first <= start and end <= last for first, last in data):
                    print(path, start, end)
