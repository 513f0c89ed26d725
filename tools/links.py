"""Restores the symbolic links in ``artemis/``. ``make`` runs this before there is a virtual environment.

With ``core.symlinks=false``, git checks out each link as a text file that holds its target. An sdist has no links.
"""

import os
import sys
from pathlib import Path

PACKAGES = ("api", "client", "consensus")


def restore(link: Path) -> None:
    """Make ``link`` point to the top-level folder of the same name. Exits with an explanation if that fails."""
    target = f"../{link.name}"
    if link.is_symlink():
        return
    is_placeholder = link.is_file() and link.read_bytes().strip() == target.encode()
    if link.exists() and not is_placeholder:
        sys.exit(f"{link} must be a symbolic link to {target}. Move any changes to {link.name}/, and delete {link}.")
    # Under another name first, so that a failure leaves the checkout as it was.
    temporary = link.with_suffix(".link")
    try:
        os.symlink(target, temporary, target_is_directory=True)
        os.replace(temporary, link)
    except OSError as error:
        sys.exit(
            f"Cannot make {link} a symbolic link to {target}: {error.strerror}. "
            "Clone to a file system with symbolic links (on Windows: inside WSL). See CONTRIBUTING.md."
        )
    print(f"Restored the symbolic link {link} -> {target}")


if __name__ == "__main__":
    for package in PACKAGES:
        restore(Path("artemis", package))
