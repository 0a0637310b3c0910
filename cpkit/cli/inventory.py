"""cpkit inventory."""

from cpkit.cli.options import InventoryOption, OutputOption, echo, examples, name_left_out, new_app

inventory_app = new_app()


@inventory_app.command(
    epilog=examples(
        "cpkit inventory -i prod",
        "cpkit inventory -i prod -o json | jq '.variables.cluster_endpoint'",
        "cpkit inventory -i prod -o json | jq -r '.machines[] | [.name, .ssh.user, .ssh.host] | @tsv'",
    )
)
def show_inventory(inventory: InventoryOption, *, output: OutputOption = "table") -> None:
    """Validate an inventory, and show its hosts, their SSH settings, and each variable's value and source.

    No host is contacted, and passwords are hidden. Exits with 2 if the inventory is invalid.
    """
    from cpkit.inventory.load import read_inventory
    from cpkit.output.inventory import inventory_json, inventory_page
    from cpkit.output.terminal import Terminal

    found = read_inventory(inventory)
    name_left_out(found.cluster)
    if output == "json":
        echo(inventory_json(found))
    else:
        Terminal().print(inventory_page(found))
