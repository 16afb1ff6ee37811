"""A QEMU guest with a Debian kernel and one XFS drive that has 4 KiB sectors and a volatile write cache."""

import contextlib
import dataclasses
import lzma
import pathlib
import re
import shutil
import subprocess

from support.needs import find_tool, missing
from support.processes import BIN_DIR, ROOT, start
from support.waiting import until

MODULES = ["crc32c_generic", "virtio_pci", "virtio_blk", "xfs"]
LIBRARIES = ["ld-linux*", "libc.so.6", "libm.so.6", "libgcc_s.so.1"]
INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc && mount -t sysfs sysfs /sys && mount -t devtmpfs dev /dev
mount -t tmpfs tmpfs /tmp && ip link set lo up
for module in /modules/*; do insmod $module; done
mount -t xfs /dev/vda /data && chown felix /data && su felix -c 'cd /data && sh -e /script'
echo "guest: exit status $?"
poweroff -f
"""


@dataclasses.dataclass
class Platform:
    architecture: str
    binaries: pathlib.Path
    qemu: list[str]
    kernel_arguments: str


def x86_64() -> Platform:
    """QEMU's default CPU model. A tenfold TSC frequency slows the guest's clock, so emulation causes no timeouts."""
    mhz = float(re.findall(r"cpu MHz\s*: (\S+)", pathlib.Path("/proc/cpuinfo").read_text())[0])
    clock = f"no_timer_check tsc=reliable clocksource=tsc tsc_early_khz={mhz * 10_000:.0f}"
    return Platform("amd64", BIN_DIR, ["qemu-system-x86_64", "-M", "q35", "-smp", "4"], f"console=ttyS0 {clock}")


def aarch64() -> Platform:
    """A CPU that has 16 KiB pages. With `-icount`, the guest's clock advances by its instructions."""
    qemu = ["qemu-system-aarch64", "-M", "virt", "-cpu", "neoverse-n1", "-smp", "2", "-icount", "shift=0"]
    return Platform("arm64", ROOT / "target/aarch64/aarch64-unknown-linux-gnu/demo", qemu, "console=ttyAMA0")


class Guest:
    """The drive keeps its contents from one boot to the next."""

    def __init__(self, platform: Platform, directory: pathlib.Path) -> None:
        self.platform = platform
        self.directory = directory
        self.files = ROOT / f"target/guest-{platform.architecture}"
        if not self.files.is_dir() or not (platform.binaries / "felix").exists():
            missing(f"a kernel and binaries for {platform.architecture}", "run `make long-platforms`")
        self.console = directory / "console"
        self.drive = directory / "drive"
        with self.drive.open("wb") as drive:
            drive.truncate(8 << 30)
        subprocess.run([find_tool("mkfs.xfs", "/usr/sbin"), "-q", "-s", "size=4096", self.drive], check=True)
        self._copy_root(directory / "root")

    def output(self) -> str:
        """The complete lines that this boot has printed."""
        return self.console.read_text(errors="replace").rpartition("\n")[0]

    def run(self, script: str) -> str:
        """Boots, runs a script that must succeed, and returns the console's output."""
        with self.running(script) as qemu:
            until("the guest has powered off", lambda: qemu.poll() is not None, within=1_500)
        assert "guest: exit status 0" in self.output(), self.output()[-4_000:]
        return self.output()

    @contextlib.contextmanager
    def running(self, script: str):
        """Boots and starts a script as an ordinary user. Leaving the block cuts the power."""
        root, socket, log = (self.directory / name for name in ["root", "nbd", "log"])
        (root / "script").write_text(script)
        subprocess.run("find . | cpio --quiet -o -H newc -R 0:0 >../initrd", shell=True, cwd=root, check=True)
        socket.unlink(missing_ok=True)
        self.console.write_text("")
        # The cache filter holds each write until a flush, and loses it when it is killed.
        cache = ["--filter=cache", "file", self.drive, "cache=writeback", "cache-min-block-size=4096"]
        with contextlib.ExitStack() as stack:
            drive = stack.enter_context(start([find_tool("nbdkit"), "-f", "-U", socket, *cache], log))
            stack.callback(drive.kill)
            until("the drive is served", socket.exists)
            qemu = stack.enter_context(start(self._command(socket), log))
            stack.callback(qemu.kill)
            yield qemu

    def _command(self, socket: pathlib.Path) -> list[str]:
        options = {
            "-m": "3G",
            "-nic": "none",
            "-display": "none",
            "-serial": f"file:{self.console}",
            "-drive": f"file=nbd:unix:{socket},if=none,id=data,format=raw",
            "-device": "virtio-blk-pci,drive=data,logical_block_size=4096,physical_block_size=4096",
            "-kernel": next(self.files.glob("boot/vmlinuz-*")),
            "-initrd": self.directory / "initrd",
            "-append": f"quiet mitigations=off panic=-1 {self.platform.kernel_arguments}",
        }
        return [*self.platform.qemu, "-no-reboot", *(str(word) for pair in options.items() for word in pair)]

    def _copy_root(self, root: pathlib.Path) -> None:
        for name in ["bin", "data", "dev", "etc", "lib", "modules", "proc", "sys", "tmp"]:
            (root / name).mkdir(parents=True)
        (root / "lib64").symlink_to("lib")
        (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\nfelix:x:1000:1000::/tmp:/bin/sh\n")
        (root / "etc/group").write_text("root:x:0:\nfelix:x:1000:\n")
        (root / "init").write_text(INIT)
        (root / "init").chmod(0o755)
        shutil.copy(next(self.files.glob("**/bin/busybox")), root / "bin")
        for name in ["felix", "felix-broker", "felix-ctrl"]:
            shutil.copy(self.platform.binaries / name, root / "bin")
        for name in LIBRARIES:
            shutil.copy(next(self.files.glob(f"**/*-linux-gnu/{name}")), root / "lib")
        modules: dict[str, bytes] = {}
        for name in MODULES:
            self._read_module(name, modules)
        for index, module in enumerate(modules.values()):
            (root / f"modules/{index:02}.ko").write_bytes(module)

    def _read_module(self, name: str, modules: dict[str, bytes]) -> None:
        """Adds a module after those that it depends on. One that has no file is built into the kernel."""
        for path in self.files.glob(f"**/{name.replace('_', '[-_]')}.ko*"):
            module = lzma.decompress(path.read_bytes()) if path.suffix == ".xz" else path.read_bytes()
            for dependency in filter(None, re.findall(rb"\0depends=([^\0]*)", module)[0].decode().split(",")):
                self._read_module(dependency, modules)
            modules.setdefault(name, module)
