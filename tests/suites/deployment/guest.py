"""A Debian machine with systemd under qemu. It has no network card: commands reach it through a virtio port on qemu's stdio."""

import hashlib
import os
import platform
import queue
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from packages import only, run

# Each program, and its Debian package.
TOOLS = {"qemu-system-x86_64": "qemu-system-x86", "qemu-img": "qemu-utils", "mmdebstrap": "mmdebstrap", "mke2fs": "e2fsprogs"}
PACKAGES = "adduser,ca-certificates,dbus,e2fsprogs,etcd-client,linux-image-cloud-amd64,python3,sudo,systemd-sysv,udev"
# The shell's line after the output of each command, in front of its exit code.
END = "#ended "
# A dependency on the port's device unit would time out on many emulated cores.
SHELL_UNIT = f"""[Service]
Environment=PORT=/dev/virtio-ports/shell
ExecStart=/bin/sh -c 'until [ -e $$PORT ]; do sleep 2; done; exec <>$$PORT >&0 2>&0; echo "{END}0"; exec bash'
"""
FILES = {
    "etc/systemd/system/shell.service": SHELL_UNIT,
    "etc/fstab": "/dev/vda / ext4 errors=remount-ro 0 1\n",
    "etc/hostname": "guest\n",
    "etc/hosts": "127.0.0.1 localhost guest\n::1 localhost\n",
    "etc/resolv.conf": "",
    "etc/apt/sources.list": "",
}
SILENCE_SECONDS_MAX = 1200
KERNEL_ARGUMENTS = ["root=/dev/vda", "ro", "console=ttyS0", "quiet", "panic=-1"]

HAS_KVM = os.access("/dev/kvm", os.R_OK | os.W_OK)
# Emulated code runs some 20 times slower, and would exceed every timeout and the CPU limit of the plugin compiler. So qemu's clock
# is slowed as much. Its own -icount does not boot 64 cores in qemu 7.2.
LIBFAKETIME = Path("/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1")
SLOW_CLOCK = [f"LD_PRELOAD={LIBFAKETIME}", "FAKETIME=+0 x0.05"]
EMULATION_ARGUMENTS = [
    "mitigations=off",
    "init_on_alloc=0",
    "cryptomgr.notests",
    "tsc=reliable",
    "no_timer_check",
    # qemu translates a program again for each address at which it is mapped.
    "norandmaps",
    # udev would try these drivers once for each core, all at the same time.
    "udev.children_max=2",
    "modprobe.blacklist=acpi_cpufreq,pcc_cpufreq,intel_cstate,intel_uncore,rapl,intel_rapl_common,intel_pmc_core",
]


def check_tools() -> None:
    if platform.machine() != "x86_64" or platform.freedesktop_os_release()["ID"] != "debian":
        sys.exit("this test needs Debian on amd64: the guest gets the release of this machine")
    missing = [package for tool, package in TOOLS.items() if not shutil.which(tool)]
    if not HAS_KVM and not LIBFAKETIME.exists():
        missing.append("libfaketime")
    if missing:
        sys.exit(f"this test needs more packages: apt-get install {' '.join(missing)}")


def debian_sources(release: str) -> list[str]:
    """The lines of a sources.list with the mirrors from which this machine gets Debian."""
    lines = run("apt-get", "indextargets", "--format=deb $(REPO_URI) $(RELEASE) main", "Origin: Debian", "Identifier: Packages")
    sources = sorted({line for line in lines.splitlines() if line.split()[2] in (release, f"{release}-security")})
    return sources or sys.exit(f"apt knows no mirror of {release}: run apt-get update")


def build_image(cache: Path) -> Path:
    """Returns a directory with a root file system, its kernel and its initrd. Builds it unless `cache` has it."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    image = cache / f"{release}-{hashlib.sha256(repr((PACKAGES, FILES)).encode()).hexdigest()[:12]}"
    if image.exists():
        return image
    if os.getuid():
        sys.exit(f"this test needs root once, to build {image}")
    print(f"Building {image}", flush=True)
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as directory:
        root, made = Path(directory, "root"), Path(directory, "made")
        run("mmdebstrap", "--variant=apt", f"--include={PACKAGES}", release, root, *debian_sources(release))
        for name, text in FILES.items():
            (root / name).write_text(text)
        (root / "etc/systemd/system/multi-user.target.wants/shell.service").symlink_to("../shell.service")
        made.mkdir()
        for name in ["vmlinuz", "initrd.img"]:
            shutil.copyfile(only(root / "boot", f"{name}-*"), made / name)
        run("mke2fs", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", root, made / "root.ext4", "8G")
        made.rename(image)
    return image


class Guest:
    """A machine whose disk begins as a copy of an image. Its /dev/vdb is the file `attachment`, read-only.

    The disk, the console's log and a transcript of all commands are in `directory`.
    """

    def __init__(self, image: Path, attachment: Path, directory: Path, cores: int) -> None:
        self.directory, self.cores, self.created = directory, cores, time.monotonic()
        run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", image / "root.ext4", directory / "disk.qcow2")
        self.options = [
            # One thread runs the emulated cores in turns, so their number does not decide the load on this machine.
            ("-accel", "kvm" if HAS_KVM else "tcg,thread=single"),
            ("-cpu", "Westmere"),
            ("-smp", f"{cores},cores={cores}"),
            ("-m", "4G"),
            ("-nic", "none"),
            ("-display", "none"),
            ("-kernel", f"{image}/vmlinuz"),
            ("-initrd", f"{image}/initrd.img"),
            ("-append", " ".join(KERNEL_ARGUMENTS + ([] if HAS_KVM else EMULATION_ARGUMENTS))),
            ("-drive", f"if=virtio,format=qcow2,cache=writeback,file={directory}/disk.qcow2"),
            ("-drive", f"if=virtio,format=raw,readonly=on,file={attachment}"),
            ("-chardev", f"file,id=console,append=on,path={directory}/console.log"),
            ("-serial", "chardev:console"),
            ("-chardev", "stdio,id=shell,signal=off"),
            ("-device", "virtio-serial"),
            ("-device", "virtserialport,chardev=shell,name=shell"),
        ]

    def boot(self) -> None:
        """Returns when the guest's shell runs. qemu ends with this process at the latest."""
        command = ["setpriv", "--pdeathsig=KILL", "nice", "env", *([] if HAS_KVM else SLOW_CLOCK), "qemu-system-x86_64"]
        command += ["-nodefaults", "-no-reboot", *(word for option in self.options for word in option)]
        self.qemu = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, errors="replace")
        self.output: queue.Queue[str | None] = queue.Queue()
        threading.Thread(target=self.receive, args=[self.qemu, self.output], daemon=True).start()
        self.wait()

    def cut_power(self) -> list[str]:
        """Kills qemu, and returns the lines that the running command had still printed.

        The guest's page cache is lost. So are the blocks that it has written for the first time and not flushed, because qemu
        keeps their places in the qcow2 file in memory until a flush. Blocks that were overwritten in place survive.
        """
        self.qemu.kill()
        self.qemu.wait()
        return list(iter(self.output.get, None))

    def run(self, script: str) -> str:
        """The output of a shell script that must succeed."""
        code, output = self.attempt(script)
        if code != 0:
            sys.exit(f"FAILED in the guest, with exit code {code}: {script}\n{output}")
        return output

    def attempt(self, script: str) -> tuple[int, str]:
        self.start(script)
        return self.wait()

    def start(self, script: str) -> None:
        """Starts a shell script as root, in /root. Read its output with `line` or `wait`."""
        assert self.qemu.stdin
        self.record(f"$ {script}\n")
        # The port can be opened only once, so a script that opens /dev/stdout needs the pipe.
        command = f"cd /root; bash -eo pipefail -c {shlex.quote(script)} </dev/null 2>&1 | cat"
        print(f'{command}; echo "{END}${{PIPESTATUS[0]}}"', file=self.qemu.stdin, flush=True)

    def wait(self) -> tuple[int, str]:
        """The exit code and the remaining output of the running script."""
        output = ""
        while END not in (line := self.line()):
            output += line
        last, _, code = line.rpartition(END)
        return int(code), output + last

    def line(self) -> str:
        try:
            return self.output.get(timeout=SILENCE_SECONDS_MAX) or sys.exit(f"FAILED: qemu has ended: see {self.directory}/console.log")
        except queue.Empty:
            sys.exit(f"FAILED: the guest has been silent for {SILENCE_SECONDS_MAX} s: see {self.directory}/transcript.log")

    def receive(self, qemu: subprocess.Popen[str], output: queue.Queue[str | None]) -> None:
        assert qemu.stdout
        for line in qemu.stdout:
            self.record(line)
            output.put(line)
        output.put(None)

    def record(self, text: str) -> None:
        with open(self.directory / "transcript.log", "a") as transcript:
            transcript.write(f"{time.strftime('%T')} {text}")
