"""`python -m kontiki_raft` runs the program `kontiki` that was installed with this package."""

import os
import signal
import subprocess
import sys
from importlib import metadata
from pathlib import Path

_NAME = "kontiki.exe" if sys.platform == "win32" else "kontiki"


def _find_program() -> Path | None:
    try:
        recorded = [it.locate() for it in metadata.files("kontiki-raft") or [] if it.name == _NAME]
    except metadata.PackageNotFoundError:
        recorded = []
    # `pip install --target` moves the program after it has recorded the path.
    paths = [Path(__file__).parents[1] / "bin" / _NAME, *(Path(str(it)) for it in recorded)]
    return next((path for path in paths if path.is_file()), None)


def _main() -> None:
    program = _find_program()
    if program is None:
        sys.exit("kontiki: the program is missing; install the package kontiki-raft again")
    arguments = [str(program), *sys.argv[1:]]
    if sys.platform == "win32":
        # Windows cannot replace a process. Its console sends Ctrl-C to the program, too.
        signal.signal(signal.SIGINT, lambda *_: None)
        sys.exit(subprocess.call(arguments))
    # Python ignores these signals, and the command of `kontiki lock` would inherit this.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execv(program, arguments)


if __name__ == "__main__":
    _main()
