#!/usr/bin/env python3
"""Usage: system.py CORES

Installs the .deb of KUORUM_BIN on Debian with systemd under qemu, and uses it as the manual says: a plugin, backups, a power cut
under writes, a restore, and the limits of a unit.
"""

import base64
import json
import re
import shlex
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from guest import Guest, build_image, check_tools
from kuorum import TARGET, wait_for
from packages import build, only, run

SETTINGS = "ETCD_BACKUP_TO=/var/backups/kuorum\nETCD_BACKUP_TAIL_INTERVAL=2s\n"
GUARD = '{"protected": [{"prefix": "/boot/", "refuse": ["delete"]}]}'
# Prints each put that was acknowledged. Every other value is large enough for a value file.
WRITER = """
import base64, http.client, json, os, threading

def write(writer):
    member = http.client.HTTPConnection("127.0.0.1", 2379)
    for number in range(10_000):
        key, value = f"/written/{writer}/{number}", base64.b64encode(os.urandom(3000 if number % 2 else 30)).decode()
        member.request("POST", "/v3/kv/put", json.dumps({"key": base64.b64encode(key.encode()).decode(), "value": value}))
        revision = json.load(member.getresponse())["header"]["revision"]
        os.write(1, f"{key} {revision} {value}\\n".encode())

for writer in range(4):
    threading.Thread(target=write, args=[writer]).start()
"""
WRITES_BEFORE_CUT = 1000
# The commands of installing.md and systemd.md.
RESTORE = r"""sudo systemctl stop kuorum
sudo mv -T /var/lib/kuorum/data /var/lib/kuorum/data.old
printf 'ETCD_RESTORE_FROM=/var/backups/kuorum\nETCD_RESTORE_REVISION={revision}\nETCD_NOTIFY_CLIENTS=true\n' | sudo tee -a /etc/default/kuorum
sudo systemctl start kuorum
sudo sed -i '/^ETCD_RESTORE_/d; /^ETCD_NOTIFY_CLIENTS=/d' /etc/default/kuorum
"""
# The member's warnings that are no fault here, and why.
EXPLAINED = {
    "request stats": "a slow request, as every backup is",
    "apply request took too long": "the replay of the WAL on an emulated core",
    "truncated a torn write at the end of the WAL": "the power cut",
    "compiled code was corrupt on disk, and is recompiled": "the power cut: the code cache is checksummed, and not synced",
    "the target's settings have changed, and it has none of the earlier backups": "the plugin backup-dir replaces --backup-to",
}
# After a verification the member pauses nine times as long as that took. On 64 emulated cores, that is six minutes.
WAIT_SECONDS_MAX = 1200

# The revision and the value of each key.
Writes = dict[str, tuple[int, str]]


def passed(guest: Guest, claim: str) -> None:
    print(f"{(time.monotonic() - guest.created) / 60:5.1f} min  ok: {claim}", flush=True)


def boot(guest: Guest) -> None:
    guest.boot()
    guest.run("systemctl is-system-running --wait || { systemctl --failed; exit 1; }")
    assert guest.run("nproc; ls /sys/class/net; stat -fc %T /sys/fs/cgroup").split() == [str(guest.cores), "lo", "cgroup2fs"]
    passed(guest, f"Debian boots with {guest.cores} cores")


def install(guest: Guest) -> None:
    guest.run("cd /tmp; tar -xf /dev/vdb; sudo apt install ./kuorum_*_amd64.deb")
    assert guest.attempt("systemctl is-active kuorum")[1] == "inactive\n"
    # The power is cut before the kernel would write the file by itself.
    guest.run(f"printf %s {shlex.quote(SETTINGS)} >>/etc/default/kuorum; sync /etc/default/kuorum")
    guest.run("sudo systemctl enable --now kuorum; etcdctl put /boot/key value")
    passed(guest, "the package starts nothing, and its unit serves a put once it is enabled")


def check_guard(guest: Guest) -> None:
    code, output = guest.attempt("etcdctl del /boot/key")
    assert code != 0 and '"/boot/" is protected' in output, output


def load_guard(guest: Guest) -> None:
    guest.run(f"kuorum plugin load builtin:admission-guard --config-json '{GUARD}'; kuorum plugin activate admission-guard")
    check_guard(guest)
    passed(guest, "a plugin compiles, and refuses a delete")


def verified_backup(guest: Guest) -> str:
    """The ID of the newest backup that the member has verified. IDs sort by time."""
    backup = json.loads(guest.run("kuorum status --output json"))["last_verified_backup"]
    return backup["id"] if backup else ""


def back_up(guest: Guest) -> None:
    (taken,) = re.findall(r'"id":"(\w+-r\d+-full)"', guest.run("kuorum backup now --full --output json"))
    wait_for("the member verifies its full backup", lambda: verified_backup(guest) >= taken, WAIT_SECONDS_MAX)


def write_until_power_cut(guest: Guest) -> Writes:
    guest.start(f"python3 -c {shlex.quote(WRITER)}")
    lines: list[str] = []
    while len(lines) < WRITES_BEFORE_CUT:
        lines.append(guest.line())
        assert lines[-1].startswith("/written/"), f"a put has failed: {lines[-1]}"
    lines += guest.cut_power()
    puts = [line.split() for line in lines if line.endswith("\n")]
    passed(guest, f"the power is cut after {len(puts)} acknowledged puts")
    return {key: (int(revision), value) for key, revision, value in puts}


def check_writes(guest: Guest, acknowledged: Writes) -> None:
    found = json.loads(guest.run("etcdctl get --prefix /written/ --write-out json --command-timeout 1m")).get("kvs", [])
    stored = {base64.b64decode(each["key"]).decode(): (each["mod_revision"], each["value"]) for each in found}
    lost = [key for key, write in acknowledged.items() if stored.get(key) != write]
    assert not lost, f"{len(lost)} of {len(acknowledged)} acknowledged puts are lost or changed, first {lost[0]}"


def is_active_after(guest: Guest, restarts: int) -> bool:
    properties = guest.run("systemctl show kuorum --property ActiveState,NRestarts")
    return set(properties.split()) == {"ActiveState=active", f"NRestarts={restarts}"}


def check_recovery(guest: Guest, acknowledged: Writes) -> None:
    assert is_active_after(guest, restarts=0), guest.attempt("systemctl status kuorum")[1]
    check_guard(guest)
    check_writes(guest, acknowledged)
    guest.run("kuorum status")
    passed(guest, "the member starts by itself, is healthy, and has its plugin and every acknowledged put")


def check_restore(guest: Guest, acknowledged: Writes) -> None:
    guest.run("kuorum backup now; sudo -u kuorum kuorum backup verify /var/backups/kuorum")
    # The last acknowledged put is a restore point only if the power cut has left no gap.
    revision = max(revision for revision, _ in acknowledged.values())
    guest.run(RESTORE.format(revision=revision))
    check_writes(guest, acknowledged)
    check_guard(guest)
    passed(guest, "the backups verify, and restore the moment of the power cut")


def check_hangup(guest: Guest) -> None:
    guest.run("systemctl kill --signal=HUP kuorum")
    wait_for("systemd restarts the member after SIGHUP", lambda: is_active_after(guest, restarts=1), WAIT_SECONDS_MAX)


def journal(guest: Guest, selection: str) -> list[str]:
    return guest.run(f"journalctl --sync; journalctl --quiet --output cat {selection}").splitlines()


def member_log(guest: Guest) -> list[Any]:
    lines = journal(guest, "_SYSTEMD_UNIT=kuorum.service")
    assert lines and all(line.startswith("{") for line in lines), "\n".join(lines)
    return [json.loads(line) for line in lines]


def restart_with(guest: Guest, *settings: str) -> tuple[int, int]:
    """Restarts the member with a drop-in. Returns the cores and the MiB of memory that it has measured."""
    directory = "/etc/systemd/system/kuorum.service.d"
    guest.run(f"mkdir -p {directory}; printf '%s\\n' [Service] {shlex.join(settings)} >{directory}/override.conf")
    guest.run("systemctl daemon-reload; systemctl restart kuorum")
    return measured(guest)


def measured(guest: Guest) -> tuple[int, int]:
    lines = [line for line in member_log(guest) if line["msg"] == "measured the machine"]
    assert lines, "the member has not logged its machine"
    return lines[-1]["cores"], lines[-1]["memory-bytes"] >> 20


def check_limits(guest: Guest) -> None:
    assert measured(guest)[0] == guest.cores
    assert (found := restart_with(guest, "MemoryHigh=600M", "MemoryMax=1G", "CPUQuota=150%")) == (1, 600), found
    check_guard(guest)
    passed(guest, "the member measures MemoryHigh= and CPUQuota=")

    settings = ["MemoryMax=512M", "ReadWritePaths=/srv/archive", "Environment=ETCD_PLUGIN_DIRS=archive=/srv/archive"]
    guest.run("install -d -o kuorum -g kuorum /srv/archive")
    assert (found := restart_with(guest, *settings)) == (guest.cores, 512), found
    guest.run("kuorum plugin load builtin:backup-dir --files backups=archive; kuorum plugin activate backup-dir")
    back_up(guest)
    guest.run("sudo -u kuorum kuorum backup verify /srv/archive")
    guest.run("grep -x 'oom_kill 0' /sys/fs/cgroup/system.slice/kuorum.service/memory.events")
    passed(guest, "with MemoryMax=512M a plugin compiles, and stores a backup in a directory that a drop-in allows")


def check_journal(guest: Guest) -> None:
    """Checks all boots. journald gives all of the member's lines one priority, so their own level counts."""
    warnings = [json.dumps(line) for line in member_log(guest) if line["level"] != "info" and line["msg"] not in EXPLAINED]
    warnings += journal(guest, "--priority warning --unit kuorum")
    warnings += [line for line in journal(guest, "_TRANSPORT=kernel") if re.search("kuorum|Out of memory|EXT4-fs error", line)]
    assert not warnings, "unexplained warnings:\n" + "\n".join(warnings)
    passed(guest, "the journal has no unexplained warning")


def purge(guest: Guest) -> None:
    guest.run("sudo apt purge --yes kuorum")
    assert member_log(guest)[-1]["msg"] == "stopped"
    guest.run("test -d /var/lib/kuorum/data/member; test ! -L /etc/systemd/system/multi-user.target.wants/kuorum.service")
    passed(guest, "a purge stops the member, and keeps its data")


def main(cores: int) -> None:
    check_tools()
    image = build_image(TARGET / "system")
    scratch = Path(tempfile.mkdtemp())
    print(f"After a failure, the guest's disk and logs stay in {scratch}", flush=True)
    build(scratch / "packages")
    run("tar", "-cf", scratch / "deb.tar", "-C", scratch / "packages", only(scratch / "packages", "*.deb").name)
    guest = Guest(image, scratch / "deb.tar", scratch, cores)
    boot(guest)
    install(guest)
    load_guard(guest)
    back_up(guest)
    check_journal(guest)
    acknowledged = write_until_power_cut(guest)
    boot(guest)
    check_recovery(guest, acknowledged)
    check_restore(guest, acknowledged)
    check_hangup(guest)
    check_limits(guest)
    purge(guest)
    check_journal(guest)
    guest.cut_power()
    shutil.rmtree(scratch)


if __name__ == "__main__":
    if len(sys.argv) != 2 or not sys.argv[1].isdigit():
        sys.exit(__doc__)
    main(int(sys.argv[1]))
