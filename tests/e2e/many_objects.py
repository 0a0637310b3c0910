"""Create many objects at once, by writing them to etcd as an API server stores them."""

import uuid
from collections.abc import Sequence

from cpkit.inventory.load import load_inventory
from cpkit.snapshot.etcd import open_member
from tests.e2e.cluster import Cluster

TRANSACTION = 100  # objects; etcd accepts 128 operations


def copy_object(cluster: Cluster, resource: str, namespace: str, model: str, names: Sequence[str]) -> None:
    """Copy an object under other names and UIDs; all names must have the same length."""
    uid = cluster.kubectl("get", resource, model, "-n", namespace, "-o", "jsonpath={.metadata.uid}")
    prefix = f"/registry/{resource}/{namespace}"
    with open_member(load_inventory(cluster.lab.inventory).control_plane[0], timeout=30) as client:
        original = client.etcd3.get(f"{prefix}/{model}")[0]
        assert original.count(uid.encode()) == 1
        put, transaction = client.etcd3.transactions.put, client.etcd3.transaction
        for begin in range(0, len(names), TRANSACTION):
            batch = names[begin : begin + TRANSACTION]
            # The encoding contains lengths, so a name can only be replaced by one of the same length.
            assert {len(name) for name in batch} == {len(model)}
            copies = {
                name: original.replace(uid.encode(), str(uuid.uuid5(uuid.NAMESPACE_URL, name)).encode())
                for name in batch
            }
            puts = [
                put(f"{prefix}/{name}", data.replace(model.encode(), name.encode())) for name, data in copies.items()
            ]
            assert transaction([], puts, [])[0]
