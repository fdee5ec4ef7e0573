"""Machines for a test: each a Debian that boots with systemd, in a network that reaches nothing else."""
import os
import pty
import signal
import subprocess
import time
from pathlib import Path

PATIENCE = 180
# This side of the network, from which clients connect.
OUTSIDE = "10.0.0.1"
HOSTS = {"balancer": "10.0.0.2", "broker": "10.0.0.5", "node1": "10.0.0.11", "node2": "10.0.0.12", "node3": "10.0.0.13"}
PASSWORD = "secret"
# Where systemd keeps track of processes, in either version of control groups.
HIERARCHIES = [path for path in map(Path, ("/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"))
               if (path / "cgroup.procs").exists()]


def run(*command):
    subprocess.run(command, check=True)


def wait_until(what, condition):
    end = time.monotonic() + PATIENCE
    while not (found := condition()):
        assert time.monotonic() < end, "not within %d s: %s" % (PATIENCE, what)
        time.sleep(0.2)
    return found


def make_network():
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "switch", "type", "bridge")
    run("ip", "address", "add", OUTSIDE + "/24", "dev", "switch")
    run("ip", "link", "set", "switch", "up")


class Machine:
    """One that runs within a `with`. Its files are those of `debian`, and what it changes is in `folder`."""

    def __init__(self, name, debian, folder):
        self.name, self.address, self.root, self.folder = name, HOSTS[name], folder / "root", folder
        self.groups = [hierarchy / ("nightjar-test-%d-%s" % (os.getpid(), name)) for hierarchy in HIERARCHIES]
        for part in ("root", "changes", "work"):
            (folder / part).mkdir(parents=True)
        options = "lowerdir=%s,upperdir=%s/changes,workdir=%s/work" % (debian, folder, folder)
        run("mount", "-t", "overlay", "-o", options, "overlay", self.root)
        self.write("/etc/hostname", name)
        self.write("/etc/hosts", "127.0.0.1 localhost\n" + "".join("%s %s\n" % host[::-1] for host in HOSTS.items()))
        self.write("/etc/sudoers.d/owner", "owner ALL=(ALL) NOPASSWD: ALL\n")
        run("chroot", self.root, "useradd", "--create-home", "owner")
        for service in ("mosquitto", "haproxy"):
            (self.root / ("etc/systemd/system/multi-user.target.wants/%s.service" % service)).unlink()

    def __enter__(self):
        for group in self.groups:
            group.mkdir()
        join = lambda: [(group / "cgroup.procs").write_text("0") for group in self.groups]
        command = ["systemd-nspawn", "--quiet", "--boot", "--register=no", "--keep-unit", "--console=pipe", "--resolv-conf=off",
                   "--link-journal=no", "--network-bridge=switch", "--machine", self.name, "--directory", self.root]
        self.process = subprocess.Popen(command, preexec_fn=join, stdin=subprocess.DEVNULL,
                                        stdout=(self.folder / "console").open("w"), stderr=subprocess.STDOUT)
        try:
            self.init = wait_until("%s has an init" % self.name, self.find_init)
            self.run("sudo ip address add %s/24 dev host0 && sudo ip link set host0 up" % self.address)
            wait_until("%s has booted" % self.name, lambda: self.works("systemctl is-active multi-user.target"))
        except BaseException:
            self.__exit__(None)
            raise
        return self

    def find_init(self):
        assert self.process.poll() is None, (self.folder / "console").read_text()
        children = subprocess.run(["pgrep", "-x", "systemd", "-P", str(self.process.pid)], capture_output=True, text=True)
        return children.stdout.strip()

    def __exit__(self, failure, *_):
        if failure:
            print(self.ask("sudo journalctl -u nightjar -u haproxy -u mosquitto -n 25 --no-pager").stdout)
        self.process.send_signal(signal.SIGTERM)
        self.process.wait()
        for group in self.groups:
            for folder, _, _ in os.walk(group, topdown=False):
                os.rmdir(folder)

    def reboot(self):
        self.__exit__(None)
        self.__enter__()

    def write(self, path, text):
        (self.root / path.lstrip("/")).write_text(text)

    def read(self, path):
        return (self.root / path.lstrip("/")).read_text()

    def command(self, line):
        return ["nsenter", "--target", self.init, "--all", "setpriv", "--reuid=owner", "--regid=owner", "--init-groups",
                "--reset-env", "bash", "-c", "cd; " + line]

    def ask(self, line):
        """Runs a line as the machine's owner, who may use sudo."""
        return subprocess.run(self.command(line), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                              text=True, timeout=PATIENCE)

    def works(self, line):
        return self.ask(line).returncode == 0

    def run(self, line):
        """The same for a line that must succeed. Returns what it has printed."""
        if " passwd add " in line:
            return self.type_password(line)
        done = self.ask(line)
        assert done.returncode == 0, "%s$ %s\n%s" % (self.name, line, done.stdout)
        return done.stdout

    def type_password(self, line):
        process, terminal = pty.fork()
        if not process:
            os.execvp("nsenter", self.command(line))
        shown = b""
        try:
            while part := os.read(terminal, 1024):
                shown += part
                if part.endswith(b": "):
                    os.write(terminal, PASSWORD.encode() + b"\n")
        except OSError:
            pass  # The terminal has closed.
        assert os.waitpid(process, 0)[1] == 0, shown
        return shown.decode()
