"""Print the releases that are newer than those in cpkit/versions.yml, according to the Go module proxy."""

import re
import subprocess
import tempfile

from cpkit.binaries.build import MODULES
from cpkit.binaries.cache import PAUSE
from cpkit.binaries.fetch import Extras, node_targets
from cpkit.versions import Version, version_table


def released(module: str) -> list[Version]:
    """Return a module's releases, without prereleases."""
    argv = ["go", "list", "-m", "-versions", module]
    listed = subprocess.run(argv, cwd=tempfile.gettempdir(), stdout=subprocess.PIPE, text=True, check=True).stdout
    return [Version.parse(word) for word in listed.split() if re.fullmatch(r"v\d+\.\d+\.\d+", word)]


def main() -> None:
    """Print the newest patch of each version in the table, and any newer minor version."""
    rows = version_table().minors.values()
    targets = {target for row in rows for target in node_targets(row.kubernetes, row.etcd, Extras(metrics=True))}
    for product in sorted({target.product for target in targets} - {PAUSE}, key=lambda product: product.name):
        pinned = sorted(target.version for target in targets if target.product is product)
        releases = released(MODULES[product])
        for version in pinned:
            patch = max([version, *(release for release in releases if release.series == version.series)])
            print(f"{product.name:11} {version!s:8} {f'-> {patch}' if patch > version else 'is the newest patch'}")
        if (newest := max([pinned[-1], *releases])).series != pinned[-1].series:
            print(f"{product.name:11} {'':8} new minor: {newest}")


if __name__ == "__main__":
    main()
