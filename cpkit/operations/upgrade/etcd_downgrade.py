"""etcd's downgrade procedure, without which a member with an older minor version cannot join."""

from collections.abc import Callable

from cpkit.change.components import allowed_downgrade
from cpkit.change.members import MemberAccess
from cpkit.errors import CpkitError, Refused
from cpkit.etcd.client import EtcdRefused, MemberStatus
from cpkit.health.quorum import leader
from cpkit.versions import Version
from cpkit.waiting import scaled, wait_for

DOWNGRADE_TIMEOUT = 60.0  # seconds for all members to convert their storage; takes 5 on idle hosts


def enable_etcd_downgrade(members: MemberAccess, to: Version) -> None:
    """Make every member convert its storage to an older minor version. Raises Refused if etcd rejects that."""
    snapshot = members.look()
    enabled = allowed_downgrade(snapshot)
    if enabled and enabled != to.series:
        hint = f"Finish that downgrade first: cpkit upgrade rollback --etcd-version {enabled}.x"
        raise Refused(f"an etcd downgrade to {enabled} is already enabled", hint=hint)
    if not enabled:
        with members.open(leader(snapshot)) as client:
            try:
                client.validate_downgrade(to.series)
                client.enable_downgrade(to.series)
            except EtcdRefused as error:
                hint = (
                    "No member was changed. All must be healthy voters with the same version. See: cpkit etcd members"
                )
                raise Refused(f"etcd cannot be downgraded to {to.series}: {error.message}", hint=hint) from error
    _await_members(members, lambda status: status.storage_version.startswith(f"{to.series}."))


def cancel_etcd_downgrade(members: MemberAccess) -> None:
    with members.open(leader(members.look())) as client:
        client.cancel_downgrade()
    await_etcd_downgrade(members)


def await_etcd_downgrade(members: MemberAccess) -> None:
    """Wait until the downgrade has ended on every member. etcd ends it once all run the older version."""
    _await_members(members, lambda status: not status.downgrade)


def _await_members(members: MemberAccess, reached: Callable[[MemberStatus], bool]) -> None:
    for name in members.look().plan.control_plane:
        with members.open(name) as client:
            if not reached(wait_for(client.status, reached, timeout=DOWNGRADE_TIMEOUT, pause=0.2)):
                text = f"the etcd downgrade did not finish within {scaled(DOWNGRADE_TIMEOUT):.0f} s"
                raise CpkitError(text, node=name, hint="See: cpkit health. Then run the same command again.")
