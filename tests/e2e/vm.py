"""A QEMU guest with stock Debian and Debian's own kernel, on a link that only this machine is attached to.

It runs under software emulation, so it needs no KVM and is about ten times slower than a container.
"""

import hashlib
import shutil
import subprocess
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from cpkit.lab.image import mmdebstrap_command
from cpkit.lab.layout import free_number
from cpkit.paths import cache_dir

SUITE = "trixie"
PACKAGES = (
    *("linux-image-amd64", "systemd-sysv", "udev", "dbus", "libpam-systemd", "apparmor", "kmod", "procps"),
    *("openssh-server", "sudo", "python3", "ca-certificates", "iproute2", "curl"),
    *("nftables", "iptables"),  # cpkit would install these, but the guest reaches no mirror
)
# The address comes from the kernel command line, so that one image serves every network. Kubernetes needs a default
# route; this one has no gateway, and the guest is its own name server, so no packet leaves the link.
NETWORK_SCRIPT = """\
#!/bin/sh -eu
address=$(sed -E 's/.*cpkit_address=([0-9.]+).*/\\1/' /proc/cmdline)
ip address add "$address/24" dev eth0
ip link set eth0 up
ip route add default dev eth0
echo "nameserver $address" >/etc/resolv.conf
"""
NETWORK_UNIT = """\
[Unit]
Requires=sys-subsystem-net-devices-eth0.device
After=sys-subsystem-net-devices-eth0.device
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/local/sbin/guest-network
[Install]
WantedBy=multi-user.target
"""
FILES = {
    "usr/local/sbin/guest-network": NETWORK_SCRIPT,
    "etc/systemd/system/guest-network.service": NETWORK_UNIT,
    "etc/sudoers.d/admin": "admin ALL=(ALL) NOPASSWD: ALL\n",
    "etc/fstab": "/dev/vda / ext4 defaults 0 1\n",
    "etc/hostname": "vm1\n",
    "etc/hosts": "127.0.0.1 localhost\n127.0.1.1 vm1\n",
}


@dataclass(frozen=True)
class Guest:
    address: str
    key: Path
    known_hosts: Path
    console: Path


def run(*command):
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def ensure_image():
    """Build the disk, once for each version of this file, and return its directory."""
    image = cache_dir() / "test-vm" / hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:12]
    if (image / "disk").exists():
        return image
    shutil.rmtree(image.parent, ignore_errors=True)
    image.mkdir(parents=True)
    root = image / "root"
    run(*mmdebstrap_command(SUITE, root, PACKAGES, ()))
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", image / "key")
    for path, text in FILES.items():
        (root / path).write_text(text)
    (root / "usr/local/sbin/guest-network").chmod(0o755)
    run("chroot", root, "useradd", "--create-home", "--shell=/bin/bash", "admin")
    run("install", "-D", "--mode=644", image / "key.pub", root / "home/admin/.ssh/authorized_keys")
    run("chroot", root, "systemctl", "enable", "guest-network")
    run("chroot", root, "systemctl", "mask", "apt-daily.timer", "apt-daily-upgrade.timer")
    for name, pattern in {"kernel": "boot/vmlinuz-*", "initrd": "boot/initrd.img-*"}.items():
        shutil.copyfile(next(root.glob(pattern)), image / name)
    shutil.copyfile(root / "etc/ssh/ssh_host_ed25519_key.pub", image / "host_key.pub")
    run("mke2fs", "-q", "-t", "ext4", "-d", root, image / "disk.new", "30G")
    shutil.rmtree(root)
    (image / "disk.new").rename(image / "disk")
    return image


@contextmanager
def guest(folder):
    """Boot a guest whose disk changes survive a reboot and are discarded at the end."""
    run("sh", Path(__file__).parents[2] / "scripts/system-packages", "qemu-system-x86", "e2fsprogs")
    image, number = ensure_image(), free_number("vm")
    tap = f"cpkit-vm{number}"
    booted = Guest(f"10.203.{number}.11", image / "key", folder / "known_hosts", folder / "console")
    booted.known_hosts.write_text(f"{booted.address} {(image / 'host_key.pub').read_text()}")
    options = {
        "-accel": "tcg,thread=multi,tb-size=1024",
        "-cpu": "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq",
        "-smp": "2",
        "-m": "4G",
        "-display": "none",
        "-serial": f"file:{booted.console}",
        "-kernel": image / "kernel",
        "-initrd": image / "initrd",
        "-append": f"root=/dev/vda rw console=ttyS0 mitigations=off net.ifnames=0 cpkit_address={booted.address}",
        "-drive": f"file={image / 'disk'},format=raw,if=virtio,snapshot=on",
        "-nic": f"tap,ifname={tap},script=no,downscript=no,model=virtio-net-pci",
        "-device": "virtio-rng-pci",
    }
    with ExitStack() as cleanup:
        run("ip", "tuntap", "add", tap, "mode", "tap")
        cleanup.callback(run, "ip", "link", "delete", tap)
        run("ip", "address", "add", f"10.203.{number}.1/24", "dev", tap)
        run("ip", "link", "set", tap, "up")
        words = [word for option in options.items() for word in option]
        qemu = cleanup.enter_context(subprocess.Popen(["qemu-system-x86_64", *words], stdin=subprocess.DEVNULL))
        cleanup.callback(qemu.kill)
        yield booted
