"""The backend for pip. It builds the program first, so that the module reuses its library.

maturin runs Cargo only for the module. Without this backend, build.rs builds the program in another
directory, because the running build has locked its own. This compiles the library a second time.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from typing import Any

import maturin  # type: ignore[import-untyped]
from maturin import (
    build_editable,
    build_sdist,
    get_requires_for_build_editable,
    get_requires_for_build_sdist,
    get_requires_for_build_wheel,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)

__all__ = [
    "build_editable",
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_editable",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_editable",
    "prepare_metadata_for_build_wheel",
]


def build_wheel(
    wheel_directory: str,
    config_settings: Mapping[str, Any] | None = None,
    metadata_directory: str | None = None,
) -> str:
    # Arguments can select another target or linker, and maturin may install Cargo. Only build.rs
    # sees the result of both.
    if shutil.which("cargo") and not maturin.get_maturin_pep517_args(config_settings):
        os.environ["KONTIKI_BUILT_PROGRAM"] = _build_program()
        # Cargo reuses the library only with the same features.
        config_settings = {"maturin.build-args": "--features program,cli"}
    return str(maturin.build_wheel(wheel_directory, config_settings, metadata_directory))


def _build_program() -> str:
    """Returns the path of the program."""
    manifest = maturin.get_config().get("manifest-path", "Cargo.toml")
    command = ["cargo", "build", "--locked", "--release", "--manifest-path", manifest]
    command += ["--package", "kontiki-raft", "--package", "kontiki", "--features", "cli"]
    command += ["--bin", "kontiki", "--message-format", "json-render-diagnostics"]
    output = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    messages = [json.loads(line) for line in output.splitlines()]
    return next(str(it["executable"]) for it in messages if it.get("executable"))
