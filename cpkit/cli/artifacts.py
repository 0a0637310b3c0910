"""cpkit artifacts."""

import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, new_app
from cpkit.cli.console import OutputFormat, echo, print_json, print_page, print_result, run_view
from cpkit.errors import Exit, UsageError

if TYPE_CHECKING:
    from cpkit.binaries.cache import Entry, Target

artifacts_app = new_app("Download, verify, and bundle the binaries and images that nodes need.")


Arch = Literal["amd64", "arm64"]
Only = Literal["kubernetes", "etcd"]
VersionsOption = Annotated[
    list[str], typer.Option("--version", help="Kubernetes version, for example 1.36.3 or 1.36. Can be repeated.")
]
EtcdVersionOption = Annotated[
    str, typer.Option("--etcd-version", help="etcd version.  [default: the version that ships with Kubernetes]")
]
SourceOption = Annotated[
    str,
    typer.Option("--source", help="Download source: auto, or the URL, directory, or tar file of a mirror or bundle."),
]
ArchOption = Annotated[
    Arch | None, typer.Option("--arch", help="CPU architecture of the nodes.  [default: same as this machine]")
]
OnlyOption = Annotated[Only | None, typer.Option("--only", help="Include only Kubernetes or only etcd.")]
ImagesOption = Annotated[
    list[str], typer.Option("--image", help="Additional image, for containerd_images. Can be repeated.")
]
ClusterOption = Annotated[
    str,
    typer.Option(
        "--inventory",
        "-i",
        metavar="NAME|PATH",
        help="Read versions, images, and registry credentials from this inventory.",
    ),
]


@artifacts_app.command(
    epilog=examples("cpkit artifacts fetch --version 1.36.3", "cpkit artifacts fetch --source /mnt/usb/cpkit.tar")
)
def fetch(
    version: VersionsOption = [],  # noqa: B006 - typer copies it
    etcd_version: EtcdVersionOption = "",
    source: SourceOption = "auto",
    arch: ArchOption = None,
    only: OnlyOption = None,
    image: ImagesOption = [],  # noqa: B006
    inventory: ClusterOption = "",
    output: opt.Output = "table",
) -> None:
    """Download binaries into the cache and verify their checksums.

    By default, binaries come from the upstream release site. Failed requests are retried, and interrupted downloads
    resume. cpkit builds the binaries from Go modules only if the site is unreachable or returns 403 or 404.
    """
    from cpkit.output.artifacts import entry_json, fetched_text

    entries = _fetch(Wanted(version, etcd_version, arch or "", only, image, inventory), source, output)
    print_result(output, fetched_text(entries), artifacts=[*map(entry_json, entries)])


@artifacts_app.command("list", epilog=examples("cpkit artifacts list -o json"))
def list_(output: opt.Output = "table") -> None:
    """List cached binaries and their sources."""
    from cpkit.binaries.cache import Cache
    from cpkit.output.artifacts import cache_page, entry_json

    cache = Cache.default()
    entries = [entry for target in cache.targets() if (entry := cache.read(target))]
    if output == "json":
        print_json([entry_json(entry) for entry in entries])
    else:
        print_page(cache_page(entries), soft_wrap=True)


@artifacts_app.command(epilog=examples("cpkit artifacts verify", "cpkit artifacts verify --drop"))
def verify(
    output: opt.Output = "table",
    drop: Annotated[bool, typer.Option("--drop", help="Remove damaged binaries from the cache.")] = False,
) -> None:
    """Verify the checksums of all cached binaries.

    Exits with 3 if a binary is damaged.
    """
    from cpkit.binaries.cache import Cache
    from cpkit.output.artifacts import target_json

    cache = Cache.default()
    results = {target: cache.verify(target) for target in cache.targets()}
    if output == "json":
        print_json([target_json(target) | {"problems": problems} for target, problems in results.items()])
    else:
        for target, problems in results.items():
            echo(f"{target}: {'; '.join(problems) or 'OK'}")
    damaged = [target for target, problems in results.items() if problems]
    for target in damaged if drop else ():
        cache.drop(target)
        echo(f"{target}: removed; fetch it again with `cpkit artifacts fetch`", err=True)
    if damaged:
        if not drop:
            echo("Remove damaged binaries with --drop, then fetch them again.", err=True)
        raise typer.Exit(Exit.REFUSED)


@artifacts_app.command(
    epilog=examples(
        "cpkit artifacts export --version 1.36.3 --version 1.37.2 cpkit-bundle.tar.xz",
        "cpkit artifacts export --image registry.example.org/app:1.2 cpkit-bundle.tar",
        "cpkit artifacts export -i prod cpkit-bundle.tar",
    )
)
def export(
    destination: Annotated[
        Path,
        typer.Argument(metavar="FILE_OR_DIR", help="Destination: a directory, or a .tar, .tar.gz, or .tar.xz file."),
    ],
    version: VersionsOption = [],  # noqa: B006 - typer copies it
    etcd_version: EtcdVersionOption = "",
    source: SourceOption = "auto",
    arch: ArchOption = None,
    only: OnlyOption = None,
    image: ImagesOption = [],  # noqa: B006
    inventory: ClusterOption = "",
    output: opt.Output = "table",
) -> None:
    """Export a bundle for air-gapped installation.

    Anything missing from the cache is downloaded first.
    """
    from cpkit.binaries.cache import OwnImage
    from cpkit.binaries.fetch import export
    from cpkit.output.artifacts import target_json

    entries = _fetch(Wanted(version, etcd_version, arch or "", only, image, inventory), source, output)
    with run_view(output) as view:
        export(entries, destination, view)
    then = f"On the other machine: cpkit artifacts fetch --source {destination.name}"
    if names := [entry.target.product.title for entry in entries if isinstance(entry.target, OwnImage)]:
        then = f"To import the images on the nodes, add to the inventory:\n  artifacts_source: /PATH/{destination.name}"
        then += f"\n  containerd_images: {json.dumps(names)}"
    text = f"Exported {', '.join(str(entry.target) for entry in entries)} to {destination}\n{then}"
    print_result(output, text, bundle=destination, artifacts=[target_json(entry.target) for entry in entries])


@dataclass(frozen=True)
class Wanted:
    """The artifacts that the options select."""

    versions: list[str]
    etcd: str
    arch: str
    only: Only | None
    images: list[str]
    inventory: str


def _fetch(wanted: Wanted, source: str, output: OutputFormat) -> "list[Entry]":
    """Fetch the selected artifacts. Fall back to the old default version, which mirrors from earlier releases have."""
    from cpkit.binaries.web import NotThere
    from cpkit.versions import version_table

    try:
        return _fetch_each(wanted, source, output)
    except NotThere as error:
        if wanted.versions or wanted.inventory:
            raise
        try:
            return _fetch_each(replace(wanted, versions=[str(version_table().unnamed)]), source, output)
        except NotThere:
            raise error from None


def _fetch_each(wanted: Wanted, source: str, output: OutputFormat) -> "list[Entry]":
    """Fetch each target. Only warn if a mirror lacks components that earlier releases did not install."""
    from cpkit.binaries.cache import CNI, CONTAINERD, METRICS_SERVER, PRODUCTS, RUNC
    from cpkit.binaries.fetch import OPEN, Registries, fetch, image_targets
    from cpkit.binaries.web import NotThere
    from cpkit.change.binaries import wanted_binaries
    from cpkit.inventory.load import load_inventory

    registries, entries, unused = OPEN, [], set()
    if wanted.inventory:
        spec = load_inventory(wanted.inventory).spec
        registries = Registries(spec.containerd_registry_cas, spec.containerd_registry_logins)
        wanted = replace(wanted, images=[*spec.containerd_images, *wanted.images])
        unused = {*PRODUCTS} - {target.product for target in wanted_binaries(spec)}
        if not wanted.versions:
            wanted = replace(wanted, versions=[str(spec.kubernetes)], etcd=wanted.etcd or str(spec.etcd))
    try:
        images = image_targets(wanted.images, wanted.arch)
    except ValueError as error:
        raise UsageError(f"--image: {error}") from error
    targets = [target for text in wanted.versions or [""] for target in _version_targets(text, wanted)]
    targets = [*images, *(target for target in targets if wanted.only in {None, target.product.name})]
    with run_view(output) as view:
        for artifact in dict.fromkeys(target for target in targets if target.product not in unused):
            try:
                entries.append(fetch(artifact, source=source, progress=view, registries=registries))
            except NotThere:
                if source == "auto" or artifact.product not in {CONTAINERD, RUNC, CNI, METRICS_SERVER}:
                    raise
                view.say(f"Warning: the source lacks {artifact}. For clusters that use it, export a new bundle.")
    return entries


def _version_targets(text: str, wanted: Wanted) -> "tuple[Target, ...]":
    from cpkit.binaries.fetch import Extras, node_targets
    from cpkit.versions import Version, version_table

    table = version_table()
    if wanted.etcd and text.count(".") == 2:  # exact versions, which drills of adopted clusters need
        kubernetes, etcd = Version.parse(text), Version.parse(wanted.etcd)
    else:
        kubernetes = table.meant(text)
        row = table.minor(kubernetes)
        etcd = Version.parse(wanted.etcd) if wanted.etcd else table.etcd(kubernetes)
        if wanted.only != "etcd" and etcd < row.etcd_floor:
            raise UsageError(f"etcd {etcd} is older than {row.etcd_floor}, the oldest for Kubernetes {row.kubernetes}")
    supported = kubernetes.series in table.minors
    return node_targets(kubernetes, etcd, Extras(runtime=supported, metrics=supported), wanted.arch)
