#!/usr/bin/env python3
"""Follow the recipes of the manual, as they stand there, on machines with systemd. `run.sh container` calls this.

    manual.py DEBIAN PACKAGE [package|backups|move|move_with_obstacles|move_by_hand|balancer|cluster]...

DEBIAN is a folder with Debian, systemd, mosquitto and HAProxy; it is not changed.
"""
import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from machines import OUTSIDE, PASSWORD, Machine, make_network, run, wait_until

CONFIG, HAPROXY = "/etc/nightjar/nightjar.toml", "/etc/haproxy/haproxy.cfg"
# Stops threads by PTRACE_SEIZE and PTRACE_INTERRUPT. They go on when its input ends.
HOLD = """import ctypes, sys
assert not any(ctypes.CDLL(None).ptrace(request, int(task), None, None) for task in sys.argv[1:] for request in (0x4206, 0x4207))
sys.stdin.read()"""
# Takes the terminal from a command while it writes the data.
HANG_UP = "sudo sh -c '%s & while [ ! -e /var/lib/nightjar/mosquitto.unfinished ]; do :; done; kill -HUP $!; wait $!'"
ANN = ("-u", "ann", "-P", PASSWORD)


def blocks(page, heading):
    """The blocks of code between a heading and the next one."""
    text = (Path(__file__).parents[2] / "docs" / page).read_text()
    section = text.split("# %s\n" % heading, 1)[1].split("\n##", 1)[0]
    return re.findall(r"(?ms)^```\w+\n(.*?)^```", section)


def lines(block):
    return [line.removeprefix("$ ") for line in block.splitlines()]


def publishes(machine, *options):
    command = ["mosquitto_pub", "-h", machine.address, "-q", "1", *options]
    return subprocess.run(command, capture_output=True, timeout=60).returncode == 0


def knocks(machine, *options):
    return publishes(machine, "-t", "knock", "-n", *options)


def receives(machine, *options):
    command = ["mosquitto_sub", "-h", machine.address, "-q", "1", "-C", "1", "-W", "60", *options]
    return subprocess.run(command, capture_output=True, text=True).stdout.strip()


def state(machine, service):
    return machine.run("systemctl show -P ActiveState " + service).strip()


def install(machine):
    """Follows the first lines of install.md up to the installation, and returns the others."""
    build, installation, *others = lines(blocks("install.md", "Debian package")[0])
    assert build == "make packages"
    machine.run("mkdir -p target/package")
    shutil.copy(sys.argv[2], machine.root / "home/owner/target/package")
    machine.run(installation)
    return others


@contextlib.contextmanager
def loops_stopped(machine):
    """Holds the event loops of the service, and no other thread, as a debugger does."""
    service = subprocess.check_output(["pgrep", "-x", "nightjar", "-P", machine.init], text=True).strip()
    loops = [task.name for task in Path("/proc", service, "task").iterdir() if (task / "comm").read_text().startswith("loop-")]
    holder = subprocess.Popen([sys.executable, "-c", HOLD, *loops], stdin=subprocess.PIPE)
    try:
        yield
    finally:
        holder.communicate()


def package(start):
    broker = start("broker")
    for line in install(broker):
        broker.run(line)
    assert not knocks(broker), "others are not let in yet"
    config, commands = blocks("install.md", "Allow remote connections")
    broker.write(CONFIG, config)
    for line in lines(commands):
        broker.run(line)
    assert publishes(broker, *ANN, "-r", "-t", "kept", "-m", "hello") and not knocks(broker)

    # A listener that goes back to this machine keeps no anonymous clients of others.
    is_open = config.replace('1883"\n', '1883"\nanonymous = true\n')
    broker.write(CONFIG, is_open)
    broker.run("sudo systemctl reload nightjar")
    command = ["mosquitto_sub", "-h", broker.address, "-i", "stranger", "-t", "kept", "-W", "60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as stranger:
        assert stranger.stdout.readline() == "hello\n" and "stranger" in broker.run("sudo nightjar ctl clients")
        broker.write(CONFIG, is_open.replace("0.0.0.0", "127.0.0.1"))
        broker.run("sudo systemctl reload nightjar")
        wait_until("it is disconnected", lambda: "stranger" not in broker.run("sudo nightjar ctl clients"))
        assert stranger.poll() != 27, "it has given up by itself"
        stranger.terminate()
    broker.write(CONFIG, config)
    broker.run("sudo systemctl reload nightjar")

    broker.write(CONFIG, config + "[mqtt]\nmax_qos = 3\n")
    assert not broker.works("sudo systemctl reload nightjar")
    assert "max_qos" in broker.ask("sudo nightjar ctl reload").stdout
    for line in ("sudo systemctl status nightjar", "sudo journalctl -u nightjar -p warning"):
        wait_until("%s has the mistake" % line, lambda: "max_qos" in broker.run(line))
    assert "listening" not in broker.run("sudo journalctl -u nightjar -p warning")
    assert knocks(broker, *ANN), "the old configuration stays in force"

    # More often than systemd tries by default.
    broker.write(CONFIG, config + '[log]\nfile = "/var/log/nightjar/nightjar.log"\n')
    broker.run("sudo systemctl stop nightjar && sudo systemctl start mosquitto")
    assert not broker.works("sudo systemctl start nightjar")
    wait_until("six starts", lambda: int(broker.run("systemctl show -P NRestarts nightjar")) >= 6)
    wait_until("the status says why", lambda: "already in use" in broker.ask("sudo systemctl status nightjar").stdout)
    assert "already in use" in broker.run("sudo journalctl -u nightjar -p warning")
    broker.run("sudo systemctl stop mosquitto")
    wait_until("it starts by itself", lambda: knocks(broker, *ANN))
    wait_until("the log is in its file", lambda: "listening" in broker.read("/var/log/nightjar/nightjar.log"))

    with loops_stopped(broker):
        wait_until("it is not alive", lambda: "loop is stalled" in broker.ask("sudo nightjar health --live").stdout)
        wait_until("the watchdog notices", lambda: "Watchdog timeout" in broker.run("sudo journalctl -u nightjar"))
    wait_until("a broker that hung is started again", lambda: knocks(broker, *ANN))

    broker.run("sudo apt-get install --reinstall ./target/package/*.deb")
    assert receives(broker, *ANN, "-t", "kept") == "hello", "an upgrade keeps configuration and data"
    broker.run("sudo apt-get purge -y nightjar")
    assert broker.run("sudo find /etc /var/lib /var/log /usr/bin -maxdepth 1 -name 'nightjar*'") == ""


def backups(start):
    """The service writes to a folder for backups only with the lines that the manual adds to its unit."""
    broker = start("broker")
    install(broker)
    config, lines_of_unit = blocks("backup-and-upgrade.md", "Scheduled backups")
    folder = re.search("ReadWritePaths=(.*)", lines_of_unit)[1]
    broker.run("sudo install -d -o nightjar " + folder)
    broker.write(CONFIG, broker.read(CONFIG) + config + 'folder = "%s"\n' % folder)
    broker.works("sudo systemctl restart nightjar")
    wait_until("the folder is refused", lambda: re.search(folder + ".*read-only", broker.run("sudo journalctl -u nightjar"), re.I))
    assert broker.run("ls " + folder) == ""

    # What `systemctl edit` does, which needs a terminal.
    broker.run("sudo mkdir /etc/systemd/system/nightjar.service.d")
    broker.write("/etc/systemd/system/nightjar.service.d/override.conf", lines_of_unit)
    assert broker.run("sudo systemd-analyze verify --man=no nightjar.service") == ""
    broker.run("sudo systemctl daemon-reload && sudo systemctl restart nightjar")
    wait_until("a backup is made", lambda: broker.works("ls %s/*.backup" % folder))
    broker.run("sudo nightjar ctl backup by-hand.backup")
    assert broker.run("systemctl show -P NRestarts nightjar") == "0\n", "the filter of system calls has ended it"


def with_mosquitto(start):
    """A machine whose mosquitto has a user, a retained message and a session with a queue, and has saved none of it."""
    broker = start("broker")
    broker.write("/etc/mosquitto/conf.d/own.conf", "listener 1883\npassword_file /etc/mosquitto/passwords\n")
    broker.run("sudo mosquitto_passwd -b -c /etc/mosquitto/passwords ann " + PASSWORD)
    broker.run("sudo chown mosquitto /etc/mosquitto/passwords && sudo chmod 600 /etc/mosquitto/passwords")
    broker.run("sudo systemctl enable --now mosquitto")
    wait_until("mosquitto serves", lambda: publishes(broker, *ANN, "-r", "-t", "kept", "-m", "hello"))
    run("mosquitto_sub", "-h", broker.address, *ANN, "-i", "device", "-c", "-q", "1", "-t", "orders", "-E")
    assert publishes(broker, *ANN, "-t", "orders", "-m", "queued")
    return broker


def check_move(broker):
    assert receives(broker, *ANN, "-t", "$SYS/broker/version").lower().startswith("nightjar")
    assert receives(broker, *ANN, "-t", "kept") == "hello" and not knocks(broker)


def move(start):
    broker = with_mosquitto(start)
    install(broker)
    assert not broker.works("systemctl is-enabled nightjar") and state(broker, "nightjar") == "inactive", "it leaves the port alone"
    look, take_over = lines(blocks("migrating-from-mosquitto.md", "Import")[0])
    assert "has not saved yet" in broker.run(look)
    said = broker.run(take_over)
    assert "1 session" in said
    check_move(broker)
    broker.reboot()
    wait_until("a broker serves", lambda: knocks(broker, *ANN))
    check_move(broker)
    assert receives(broker, *ANN, "-i", "device", "-c", "-t", "other") == "queued"
    assert not broker.works("systemctl is-active mosquitto")
    broker.run(re.search("To go back: (.*)", said)[1])
    assert receives(broker, *ANN, "-t", "$SYS/broker/version").startswith("mosquitto")


def move_with_obstacles(start):
    """Whatever is in the way, a broker serves afterwards, with the data."""
    broker = with_mosquitto(start)
    install(broker)
    take_over = "sudo nightjar import mosquitto --service --stop-mosquitto"
    process = lambda: broker.run("systemctl show -P MainPID mosquitto")
    before = process()

    # Mistakes and losses are found before anything is stopped, by the dry run too.
    for file, line, code, why in (("passwords", "old:plain", 2, "passwords:2"), ("conf.d/own.conf", "mount_point %u/", 1, "omitted")):
        path = "/etc/mosquitto/" + file
        good = broker.read(path)
        broker.write(path, good + line + "\n")
        for command in (take_over + " --dry-run", take_over):
            done = broker.ask(command)
            assert done.returncode == code and why in done.stdout and process() == before, done.stdout
        broker.write(path, good)

    # The data is where mosquitto runs, the passwords are behind a link into a folder that the service does not see, the data
    # folder is a disk of its own, and a file that is none of the import's business has its own owner.
    broker.run("sudo systemctl stop mosquitto && sudo sed -i /^persistence_location/d /etc/mosquitto/mosquitto.conf")
    broker.run("sudo mkdir /etc/systemd/system/mosquitto.service.d")
    broker.write("/etc/systemd/system/mosquitto.service.d/own.conf", "[Service]\nWorkingDirectory=/var/lib/mosquitto\n")
    broker.run("sudo install -m 644 /etc/mosquitto/passwords /home && sudo ln -sf /home/passwords /etc/mosquitto/passwords")
    broker.run("sudo mount -t tmpfs disk /var/lib/nightjar && sudo touch /var/lib/nightjar/old")
    broker.run("sudo install -o nightjar -m 600 /dev/null /etc/nightjar/own.key && sudo systemctl daemon-reload")
    files = lambda: broker.run("sudo find /etc/nightjar /var/lib/nightjar -mindepth 1 -printf '%p %u %m\\n' | sort")
    as_it_was = files()
    broker.run("sudo systemctl start mosquitto")
    done = broker.ask(HANG_UP % take_over.removeprefix("sudo "))
    assert done.returncode == 1 and "interrupted" in done.stdout, done.stdout
    assert files() == as_it_was and broker.works("systemctl is-enabled mosquitto") and state(broker, "nightjar") == "inactive"
    wait_until("mosquitto serves again", lambda: knocks(broker, *ANN))

    assert "is a copy of /etc/mosquitto/passwords" in broker.run(take_over + " --dry-run")
    assert "1 session" in broker.run("sudo sh -c 'umask 077; %s'" % take_over.removeprefix("sudo "))
    check_move(broker)
    assert "/etc/nightjar/own.key nightjar 600" in files() and "/var/lib/nightjar/before-import-1/old" in files()


def move_by_hand(start):
    broker = with_mosquitto(start)
    run("sh", "-c", 'dpkg-deb --fsys-tarfile "$0" | tar -C "$1" -x ./usr/bin/nightjar', sys.argv[2], broker.root)
    *steps, serve = lines(blocks("migrating-from-mosquitto.md", "Import into a directory")[0])
    for line in steps:
        broker.run(line)
    # It ends with the machine.
    broker.run("setsid %s >log 2>&1 &" % serve)
    wait_until("a broker serves", lambda: knocks(broker, *ANN))
    check_move(broker)
    assert receives(broker, *ANN, "-i", "device", "-c", "-t", "other") == "queued"


def with_haproxy(start, section):
    balancer = start("balancer")
    balancer.write(HAPROXY, balancer.read(HAPROXY) + section)
    balancer.run("sudo systemctl start haproxy")
    return balancer


def servers(balancer):
    """What HAProxy thinks of each server, and the result of its last check."""
    with socket.socket(socket.AF_UNIX) as control:
        control.connect("/proc/%s/root/run/haproxy/admin.sock" % balancer.init)
        control.sendall(b"show stat\n")
        table = control.makefile().read()
    names, *rows = (row.split(",") for row in table.split("\n") if row)
    rows = (dict(zip(names, row)) for row in rows)
    return {row["svname"]: (row["status"], row["check_status"]) for row in rows if not row["svname"].isupper()}


def without_passwords(config):
    """Opens an example's listener to the checks, which connect without credentials."""
    config = re.sub(r"\n\[auth\]\npassword_file = .*\n", "", config)
    return config.replace('address = "0.0.0.0:1883"\n', 'address = "0.0.0.0:1883"\nanonymous = true\n')


def balancer(start):
    broker = start("broker")
    install(broker)
    listener, section = blocks("transports.md", "Behind a load balancer")
    broker.write(CONFIG, '[node]\ndata = "/var/lib/nightjar"\n' + without_passwords(listener))
    broker.run("sudo systemctl reload nightjar")
    balancer = with_haproxy(start, section)
    wait_until("HAProxy finds it alive", lambda: servers(balancer) == {"nightjar": ("UP", "L4OK")})
    assert knocks(balancer, "-i", "far") and not knocks(broker)
    log = lambda: broker.run("sudo journalctl -u nightjar")
    wait_until("the log has the client's own address", lambda: re.search(r'connected client="far".*%s:' % OUTSIDE, log()))
    assert log().count(balancer.address + ":") == 0, "checks fill no log:\n" + log()


def cluster(start):
    nodes = [start("node%d" % number) for number in (1, 2, 3)]
    config, secret, commands, *_ = blocks("cluster.md", "Set up three nodes")
    config = without_passwords(config)
    own = lambda text, node: re.sub(r"(?m)^(?!nodes =).*", lambda line: line[0].replace("node1", node.name), text)
    for node in nodes:
        install(node)
    nodes[0].run(secret)
    for node in nodes:
        if node is not nodes[0]:
            shutil.copy(nodes[0].root / "home/owner/cluster-secret", node.root / "home/owner")
        node.write(CONFIG, own(config, node))
        for line in lines(own(commands, node)):
            node.run(line)
        if node is nodes[0]:
            wait_until("it says what it waits for", lambda: "1 of 3" in node.run("systemctl show -P StatusText nightjar"))
            assert not node.works("systemctl is-active nightjar"), "a node that serves nobody is not up"
    for node in nodes:
        wait_until(node.name + " is up", lambda: node.works("systemctl is-active nightjar"))
        assert knocks(node), "a node that is up serves"
    assert publishes(nodes[0], "-r", "-t", "kept", "-m", "hello") and receives(nodes[2], "-t", "kept") == "hello"
    status = nodes[0].run("sudo " + blocks("cluster.md", "Monitor the cluster")[0])
    assert all(node.name in status for node in nodes), status

    listener, section = blocks("transports.md", "Behind a load balancer")
    admin, checks = blocks("transports.md", "In front of a cluster")
    for node in nodes:
        node.write(CONFIG, re.sub(r"(?s)\[listeners\..*?\n\n", without_passwords(listener), own(config, node)) + admin)
        node.run("sudo systemctl restart nightjar")
    balancer = with_haproxy(start, re.sub(r"(?m)^ +server .*\n", checks, section))
    alive = lambda: {name for name, state in servers(balancer).items() if state == ("UP", "L7OK")}
    wait_until("HAProxy finds all alive", lambda: alive() == {"node1", "node2", "node3"})
    assert all(receives(balancer, "-t", "kept") == "hello" for _ in nodes)

    drain, leave, disable = lines("".join(blocks("cluster.md", "Remove a node")))
    nodes[0].run("sudo " + drain)
    wait_until("HAProxy spares the drained one", lambda: servers(balancer)["node3"][0] == "DOWN" and len(alive()) == 2)
    assert all(knocks(balancer) for _ in nodes)
    nodes[0].run("sudo " + leave)
    wait_until("the removed node ends", lambda: "has left the cluster" in nodes[2].run("sudo journalctl -u nightjar"))
    nodes[2].run(disable)
    assert knocks(balancer)


RECIPES = {recipe.__name__: recipe for recipe in (package, backups, move, move_with_obstacles, move_by_hand, balancer, cluster)}


def main():
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    if not os.environ.get("FOLDER_OF_MACHINES"):
        with tempfile.TemporaryDirectory() as folder:
            command = ["unshare", "--net", "--mount", sys.executable, "-B", *sys.argv]
            sys.exit(subprocess.run(command, env={**os.environ, "FOLDER_OF_MACHINES": folder}).returncode)
    make_network()
    for name in sys.argv[3:] or RECIPES:
        begun, folder = time.monotonic(), Path(os.environ["FOLDER_OF_MACHINES"]) / name
        with contextlib.ExitStack() as machines:
            RECIPES[name](lambda host: machines.enter_context(Machine(host, sys.argv[1], folder / host)))
        print("%s: as the manual says (%d s)" % (name, time.monotonic() - begun), flush=True)


if __name__ == "__main__":
    main()
