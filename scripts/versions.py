"""Print which versions are newer than those in cpkit/versions.yml, by the Go module proxy."""

import re
import subprocess
import tempfile

from cpkit.binaries.build import MODULES
from cpkit.binaries.cache import PAUSE
from cpkit.binaries.fetch import Extras, node_targets
from cpkit.versions import Version, version_table


def released(module: str) -> list[Version]:
    """The final releases of a module."""
    argv = ["go", "list", "-m", "-versions", module]
    listed = subprocess.run(argv, cwd=tempfile.gettempdir(), stdout=subprocess.PIPE, text=True, check=True).stdout
    return [Version.parse(word) for word in listed.split() if re.fullmatch(r"v\d+\.\d+\.\d+", word)]


def main() -> None:
    """Print a line for each version in the table: its newest patch, and a minor that the table lacks."""
    rows = version_table().minors.values()
    targets = {each for row in rows for each in node_targets(row.kubernetes, row.etcd, Extras(metrics=True))}
    for product in sorted({each.product for each in targets} - {PAUSE}, key=lambda each: each.name):
        ours, theirs = sorted(each.version for each in targets if each.product is product), released(MODULES[product])
        for version in ours:
            patch = max([version, *(each for each in theirs if each.series == version.series)])
            print(f"{product.name:11} {version!s:8} {f'-> {patch}' if patch > version else 'is the newest patch'}")
        if (newest := max([ours[-1], *theirs])).series != ours[-1].series:
            print(f"{product.name:11} {'':8} new minor: {newest}")


if __name__ == "__main__":
    main()
