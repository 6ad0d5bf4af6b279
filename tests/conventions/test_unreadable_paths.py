"""Code that deletes or creates data does not take an unreadable path for an absent one."""

import ast
import re

from tests.conventions import tree

DATA_CODE = (
    "node/volumes/",
    "node/features/takeovers/",
    "node/commands/",
    "host/export/",
    "host/store/",
    "host/leaving.py",
    "host/steps.py",
    "dray/restic/",
)
# The methods of `os.DirEntry`, which is always named `entry`, raise such errors.
LENIENT_CALL = re.compile(
    r"os\.path\.(l?exists|isdir|isfile)|(?!strict_path\.|entry\.|.*pool\.|self\.exists$)"
    r".+\.(exists|is_dir|is_file|r?glob)"
)
# By file: how many lenient calls it has, and why they delete and create nothing.
EXEMPT = {
    "host/store/departure.py": (2, "without a member, none is removed"),
    "node/features/takeovers/host_files.py": (1, "the path has just been read"),
    "node/features/takeovers/inspection.py": (1, "an unreadable file is not compared"),
    "node/volumes/capture/guard.py": (1, "a file of the kernel"),
    "node/volumes/capture/pauses.py": (2, "markers of paused containers"),
    "node/volumes/inventory/files.py": (1, "the walk that follows raises the error"),
    "node/volumes/inventory/layers.py": (1, "the engine is asked instead"),
    "node/volumes/journals/keeper.py": (1, "it waits until the file can be read"),
    "node/volumes/local/mirror_files.py": (1, "the write that follows raises the error"),
    "node/volumes/pool/boot_seals.py": (3, "one unreadable path must not prevent other seals"),
    "node/volumes/pool/btrfs.py": (1, "files of the kernel"),
    "node/volumes/pool/host_paths.py": (3, "notes, which may lie below a seal"),
    "node/volumes/pool/image.py": (1, "files of the kernel"),
    "node/volumes/pool/runtime.py": (2, "it looks for unreadable volumes"),
    "node/volumes/pool/seals.py": (1, "the mount that follows raises the error"),
    "node/volumes/project_files.py": (1, "an unreadable file counts by its name"),
}


def count_lenient_calls(module):
    """Count the functions that are called, or are passed first to another, such as `map`."""
    calls = [node for node in ast.walk(module) if isinstance(node, ast.Call)]
    functions = [call.func for call in calls] + [arg for call in calls for arg in call.args[:2]]
    names = [ast.unparse(node) for node in functions if isinstance(node, ast.Attribute)]
    fields = ("local.is_file", "record.is_file")
    return sum(bool(LENIENT_CALL.fullmatch(name)) and not name.endswith(fields) for name in names)


def test_code_that_handles_data_uses_strict_path():
    """An exemption that is no longer needed fails too."""
    names = {path.relative_to(tree.TOP).as_posix(): path for path in tree.modules()}
    counts = {
        name: count
        for name, path in names.items()
        if name.startswith(DATA_CODE) and (count := count_lenient_calls(tree.parsed(path)))
    }
    assert counts == {name: count for name, (count, _) in EXEMPT.items()}
