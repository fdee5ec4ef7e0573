#!/usr/bin/env python3
"""Compare what mosquitto does with a configuration, and what Nightjar does after importing it.

    compare_mosquitto.py NIGHTJAR FOLDER [CONF]

FOLDER has the configuration, CONF (by default FOLDER/mosquitto.conf), and the files that it names, anywhere below.
Neither broker gets these files. They get a copy whose listeners are on loopback, without bridges and foreign plugins,
with passwords and certificates made here, in a network namespace that has nothing but loopback.

mosquitto is filled with sessions and retained messages, and stopped; its files are imported. Then each broker is asked
the same: who enters where, which sessions and messages are back, who may write what, who receives it, what is retained.

Exit status: 0 Nightjar does the same, or less at listeners for which the report says so; 1 it does something else,
or there is nothing to compare; 3 mosquitto does not start with this configuration.
$MOSQUITTO names another program than `mosquitto`.
"""
import collections
import fcntl
import glob
import itertools
import json
import operator
import os
import re
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from mqtt_client import Client, Door

PASSWORD = "right"
MAX_USERS, MAX_TOPICS = 5, 48
FILTERS, VERSION = ["#", "$other/#"], "$SYS/broker/version"
# Seconds until a message that mosquitto had counts as missing.
PATIENCE = 10
BRIDGE_OPTIONS = re.compile(
    r"connection$|address|topic$|bridge_|remote_|local_|clientid$|cleansession|notification|try_private|start_type|"
    r"round_robin|restart_timeout|idle_timeout|keepalive_interval|threshold|username|password$")
# What reaches outside of the copy, and says nothing about access.
DROPPED = re.compile(r"pid_file|user$|log_dest|http_dir|bind_interface|socket_domain|dhparamfile|persistence_(file|location)")
# Above the first `listener` line, these open port 1883 at all addresses.
OPENS_DEFAULT = re.compile(r"certfile|keyfile|cafile|capath|ciphers|psk_hint|mount_point|max_connections [^-]|max_qos [01]|"
                           r"protocol websockets|(require_certificate|use_\w+) true")

Person = collections.namedtuple("Person", "door user password certificate client_id")


def run(*command):
    subprocess.run(command, check=True, capture_output=True)


class Certificates:
    """A root, an intermediate authority below it, and what that one signs."""

    def __init__(self, folder):
        self.folder, self.made = folder, {}
        # Python verifies strictly, and so refuses an authority that does not state its key usage.
        authority = "basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign,cRLSign"
        self.root = self.make("root", None, *authority)
        self.issuer = self.make("issuer", self.root, *authority)
        self.server = self.make("localhost", self.issuer, "basicConstraints=CA:FALSE", "subjectAltName=DNS:localhost")

    def make(self, name, issuer, *extensions):
        base = "%s/certificate-%d" % (self.folder, len(self.made))
        signed = ["-CA", issuer + ".crt", "-CAkey", issuer + ".key"] if issuer else []
        run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-utf8", "-subj",
            "/CN=" + name.replace("/", r"\/").replace("+", r"\+"), "-keyout", base + ".key", "-out", base + ".crt",
            *signed, *(word for extension in extensions for word in ("-addext", extension)))
        self.made[name, extensions] = base
        return base

    def context(self, name):
        """That of a client which knows the root alone, with a certificate for `name` if there is one."""
        context = ssl.create_default_context(cafile=self.root + ".crt")
        if name:
            leaf = "basicConstraints=CA:FALSE"
            base = self.made.get((name, (leaf,))) or self.make(name, self.issuer, leaf)
            context.load_cert_chain(base + ".crt", base + ".key")
        return context


class Copy:
    """The configuration as both brokers get it, and what there is to ask about it."""

    def __init__(self, source, conf, folder):
        self.source, self.folder = source, folder
        self.users, self.filters, self.files, self.password_files = [], [], {}, []
        self.default = {"address": 1883}
        self.listeners, self.certificates = [], None
        self.conf = folder / "mosquitto.conf"
        self.rewrite(conf, self.conf, "user root\npersistence_location %s/\n" % folder)
        self.users = list(dict.fromkeys(self.users))[:MAX_USERS] or ["ann"]
        for number, path in enumerate(self.password_files):
            # Each file lacks another one of the users, so that it shows which file is asked.
            users = [user for at, user in enumerate(self.users + ["second"]) if at + 1 != number]
            path.write_text("".join("%s:%s\n" % (user, PASSWORD) for user in users))
            run("mosquitto_passwd", "-U", path)
        self.add_default_listener()

    def add_default_listener(self):
        default = self.default
        says_more = any(OPENS_DEFAULT.match("%s %s" % option) for option in default.items())
        if "line" in default or (self.listeners and says_more):
            if "bind_address" not in default:
                text = self.conf.read_text() + "bind_address 127.0.0.1\n"
                self.conf.write_text(text)
                default.setdefault("line", "%s:%d:" % (self.conf, text.count("\n")))
            self.listeners.append(default)
        elif all(listener["address"] != 1883 for listener in self.listeners):
            self.listeners.append({"address": 1883})

    def find(self, named):
        """The file below the source whose path ends most like `named`."""
        parts = Path(named.replace("\\", "/")).parts[::-1]
        alike = lambda path: sum(itertools.takewhile(bool, map(operator.eq, parts, path.parts[::-1])))
        found = max(sorted(self.source.rglob("*")), key=alike)
        return found if alike(found) else None

    def rewrite(self, conf, to, head=""):
        lines, listener, keeps_plugin = head.splitlines(), self.default, False
        for line in conf.read_text(errors="replace").splitlines():
            option, _, value = line.strip().partition(" ")
            value = value.strip()
            if not option or option.startswith("#") or BRIDGE_OPTIONS.match(option) or DROPPED.match(option):
                continue
            if option in ("plugin", "auth_plugin", "global_plugin", "plugin_load"):
                keeps_plugin = "dynamic_security" in value
                if not keeps_plugin:
                    continue
                value = glob.glob("/usr/lib/*/mosquitto_dynamic_security.so")[0]
            elif option.startswith(("plugin_", "auth_opt_", "auth_plugin_")):
                if not keeps_plugin:
                    continue
                value = self.dynamic_security(value)
            elif option == "listener":
                port = int(value.split()[0])
                listener = {"address": port or "%s/socket-%d" % (self.folder, len(self.listeners))}
                self.listeners.append(listener)
                value = "%s %s" % (value.split()[0], "127.0.0.1" if port else listener["address"])
            elif option == "bind_address":
                value, self.default["bind_address"] = "127.0.0.1", True
            elif option == "include_dir":
                value = self.include(value)
            elif option in ("password_file", "acl_file", "psk_file", "certfile", "keyfile", "cafile", "capath"):
                if (option, value) not in self.files:
                    self.files[option, value] = self.file(option, value, self.folder / ("%s-%d" % (option, len(self.files))))
                value = self.files[option, value]
            elif option == "crlfile":
                continue
            if option == "port":
                self.default["address"] = int(value.split()[0])
            lines.append("%s %s" % (option, value))
            listener[option] = value
            if option in ("listener", "port", "bind_address"):
                (listener if option == "listener" else self.default).setdefault("line", "%s:%d:" % (to, len(lines)))
        to.write_text("\n".join(lines) + "\n")

    def include(self, named):
        to = Path(tempfile.mkdtemp(dir=self.folder))
        found = self.find(named)
        for conf in sorted(found.glob("*.conf")) if found else ():
            self.rewrite(conf, to / conf.name)
        return to

    def file(self, option, named, to):
        found = self.find(named)
        text = found.read_bytes() if found and found.is_file() else None
        if option == "password_file":
            self.users += re.findall(r"(?m)^([^#:\s]+):", (text or b"").decode(errors="replace"))
            self.password_files.append(to)
        elif option == "acl_file":
            text = b"user ann\ntopic ann/#\npattern read all/%u/#\n" if text is None else text
            to.write_bytes(text)
            text = text.decode(errors="replace")
            self.users[:0] = re.findall(r"(?m)^ *user +(.*?)\s*$", text)
            self.filters += re.findall(r"(?m)^ *(?:topic|pattern) +(?:(?:read|write|readwrite|deny) +)?(.*?)\s*$", text)
        elif option == "psk_file":
            to.write_text("device:00ff\n")
        else:
            made = self.certificates = self.certificates or Certificates(self.folder)
            server = [made.server + ".crt"] + [made.issuer + ".crt"] * ("fullchain" in named)
            authorities = [made.issuer + ".crt", made.root + ".crt"]
            parts = {"certfile": server, "keyfile": [made.server + ".key"]}.get(option, authorities)
            if option == "capath":
                to.mkdir()
                for part in parts:
                    (to / Path(part).name).write_text(Path(part).read_text())
                run("openssl", "rehash", to)
            else:
                to.write_text("".join(Path(part).read_text() for part in parts))
        return to

    def dynamic_security(self, named):
        """The file of the plugin, in which every user has the password that is known here."""
        to, found, hashed = self.folder / "dynamic-security.json", self.find(named), self.folder / "hash"
        state = json.loads(found.read_text()) if found else {}
        run("mosquitto_passwd", "-b", "-c", hashed, "user", PASSWORD)
        _, _, iterations, salt, digest = hashed.read_text().strip().split("$")
        for user in state.get("clients", ()):
            user.pop("encoded_password", None)
            user.update(password=digest, salt=salt, iterations=int(iterations))
            self.users.append(user["username"])
        self.filters += [acl["topic"] for role in state.get("roles", ()) for acl in role.get("acls", ())]
        to.write_text(json.dumps(state))
        return to

    def persons(self):
        """Who knocks at each listener."""
        persons = []
        for listener in self.listeners:
            tls = self.certificates if "certfile" in listener else None
            door = Door(listener["address"], listener.get("protocol", "").startswith("websockets"), tls and tls.context)
            first = self.users[0]
            who = [(None, None, None), (first, "wrong", None), (first, None, None), ("stranger", PASSWORD, None), ("", "", None)]
            who += [(user, PASSWORD, None) for user in self.users + ["second"]]
            if tls:
                who += [(None, None, user) for user in self.users[:2] + ["stranger"]]
                who += [(first, PASSWORD, "stranger"), (first, "wrong", first)]
            prefix = self.default.get("clientid_prefixes", "")
            persons += [Person(door, *one, "%sc%d" % (prefix, len(persons) + at)) for at, one in enumerate(who)]
            persons += [Person(door, first, PASSWORD, first if tls else None, odd % len(persons)) for odd in ("a/%d", "a+%d")]
        return persons

    def topics(self, persons):
        """Topics within each filter of the rules, and beside them."""
        topics = ["other", "other/topic", "$other/topic"]
        for person in [None] + [person for person in persons if person.password == PASSWORD][1::2]:
            for topic in self.filters:
                if person:
                    topic = topic.replace("%u", person.user).replace("%c", person.client_id)
                if "%" not in topic:
                    topic = topic.replace("+", "x")
                    topics += [topic.replace("#", "y/z"), topic[:-2] if topic.endswith("#") else topic + "/more"]
        topics = [topic for topic in dict.fromkeys(topics) if topic and not topic.startswith(("$SYS", "$CONTROL"))]
        return topics[::len(topics) // MAX_TOPICS + 1]


class Broker:
    """A process that serves within a `with`."""

    def __init__(self, command, log, doors):
        self.log, self.doors = log, doors
        self.process = subprocess.Popen(command, stdout=log.open("w"), stderr=subprocess.STDOUT)

    def __enter__(self):
        end = time.monotonic() + 60
        while not any(door.answers() for door in self.doors) or self.process.poll() is not None:
            if self.process.poll() is not None or time.monotonic() > end:
                self.process.kill()
                raise ChildProcessError(self.log.read_text(errors="replace")[-600:])
            time.sleep(0.01)

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()


def enter(persons, **options):
    clients = {person: Client.connect(*person, **options) for person in persons}
    # One may have taken over another.
    return {person: client for person, client in clients.items() if client and client.is_connected()}


def leave(clients):
    for client in clients.values():
        client.disconnect()


def fill(persons, topics):
    """Leaves retained messages, and a session with a queue for everybody who may have one."""
    clients = enter(persons, resumes=True)
    for person, client in clients.items():
        client.publish(topics, "old " + person.client_id, retain=True)
    for client in clients.values():
        client.subscribe(["#"], qos=1, retained=False)
    leave(clients)
    writers = enter([person._replace(client_id=person.client_id + "w") for person in clients])
    for at, client in enumerate(writers.values()):
        client.publish([topics[at % len(topics)]], "queued %d" % at)
    leave(writers)


def observe(persons, topics, retains, awaited=frozenset()):
    """Everything that a broker lets happen: (what, who is concerned, detail). Only who is in `retains` retains.

    Stored messages come at no certain time, so those among `awaited` are waited for.
    """
    facts, by_id = set(), {person.client_id: person for person in persons}

    def collect(what, clients):
        end = time.monotonic() + PATIENCE
        for person, client in clients.items():
            missing = {fact for fact in awaited if fact[:2] == (what, (person,))}
            while True:
                facts.update((what, (person,), (topic, text * (topic != VERSION))) for topic, text in client.received())
                if missing <= facts or time.monotonic() > end:
                    break
        leave(clients)

    def look(what):
        clients = enter(persons)
        for client in clients.values():
            client.subscribe([VERSION] + FILTERS)
        collect(what, clients)

    clients = enter(persons, resumes=True)
    facts |= {("finds its session", (person,), "") for person, client in clients.items() if client.session_present}
    collect("finds queued", clients)
    for version in (3, 4, 5):
        clients = enter(persons, version=version)
        facts |= {("enters", (person,), "protocol level %d" % version) for person in clients}
        leave(clients)
    look("finds retained")
    clients = enter(persons)
    for client in clients.values():
        client.subscribe(FILTERS, retained=False)
    for person, client in clients.items():
        written = client.publish(topics + ["$SYS/other"], person.client_id, retain=person in retains)
        facts |= {("writes", (person,), topic) for topic in written}
        for reader, other in clients.items():
            facts |= {("receives", (reader, by_id[text]), topic) for topic, text in other.received()}
    leave(clients)
    look("finds newly retained")
    return facts


def show(title, facts):
    by_kind = collections.defaultdict(list)
    for fact in sorted(facts, key=repr):
        by_kind[fact[0], fact[1][0].door.address].append(fact)
    for (what, _), alike in by_kind.items():
        _, persons, detail = alike[0]
        who = " from ".join("[at %s user=%s password=%s certificate=%s id=%s]" % (one.door.address, *one[1:]) for one in persons)
        print("%s %s, %d times, as %s %s" % (title, what, len(alike), who, detail))


def compare(nightjar, copy):
    persons = copy.persons()
    topics, doors = copy.topics(persons), {person.door for person in persons}
    mosquitto = lambda: Broker([os.environ.get("MOSQUITTO", "mosquitto"), "-c", copy.conf], copy.folder / "mosquitto.log", doors)
    try:
        with mosquitto():
            fill(persons, topics)
    except ChildProcessError as log:
        print("mosquitto does not start:", log)
        return 3
    out = copy.folder / "out"
    done = subprocess.run([nightjar, "import", "mosquitto", "--conf", copy.conf, "--out", out], capture_output=True, text=True)
    if done.returncode or "fix these errors" in done.stdout:
        print("the import fails:", done.stdout[-600:], done.stderr)
        return 1
    if re.search(r'address = "(0\.0\.0\.0|\[::\])', (out / "nightjar.toml").read_text()):
        print("the import opens a listener to other machines")
        return 1
    told = {}
    for listener in copy.listeners:
        line = re.search(r"(?m)^%s \w+: (?:changed|unsupported): (.*)" % re.escape(listener.get("line", "none")), done.stdout)
        if line:
            told[listener["address"]] = line[1]
    retains = {person for person in persons if person.door.address not in told}
    with mosquitto():
        before = observe(persons, topics, retains)
    # mosquitto 2.0 lets %c expand to several levels. Nightjar denies that, as mosquitto 2.1 does.
    leaves_level = lambda fact: any("/" in person.client_id and person.client_id in str(fact[2]) for person in fact[1])
    awaited = {fact for fact in before if all(person in retains for person in fact[1]) and not leaves_level(fact)}
    # Wrong passwords come on purpose, and all from one address.
    command = [nightjar, "serve", "--config", out / "nightjar.toml", "--set", "auth.backoff_after=1000000"]
    with Broker(command, copy.folder / "nightjar.log", doors | {Door(1883, False, None)}):
        after = observe(persons, topics, retains, awaited)
    less = awaited - after
    # Where the report says so, a client may get what it could have had without its name.
    nameless = {person.door: person for person in persons if person.user is None and not person.certificate}
    without_name = lambda who: tuple(one if one in retains else nameless[one.door] for one in who)
    more = {fact for fact in after - before if (fact[0], without_name(fact[1]), fact[2]) not in before}
    show("only at Nightjar:", more)
    show("only at mosquitto:", less)
    if less or more:
        return 1
    if not after:
        print("nothing was compared: no client can connect to Nightjar" + ("" if before else " or to mosquitto"))
        return 1
    for address, why in told.items() if before != after else ():
        print("less at %s, as the report says: %s" % (address, why))
    print("the same: %d facts about %d clients and %d topics" % (len(after), len(persons), len(topics)))
    return 0


def main():
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    if os.getpid() != 1:
        # Whatever is started in there ends with this process.
        apart = ["unshare", "--net", "--pid", "--fork", "--kill-child"] + ["--map-root-user"] * (os.geteuid() != 0)
        os.execvp("unshare", apart + [sys.executable, "-B"] + sys.argv)
    if [name for _, name in socket.if_nameindex() if name.startswith(("eth", "en", "wl"))]:
        sys.exit("this network has more than loopback")
    set_flags, up = 0x8914, 0x1
    fcntl.ioctl(socket.socket(), set_flags, struct.pack("16sH22x", b"lo", up))
    source = Path(sys.argv[2])
    conf = Path(sys.argv[3]) if len(sys.argv) == 4 else source / "mosquitto.conf"
    with tempfile.TemporaryDirectory() as folder:
        sys.exit(compare(sys.argv[1], Copy(source, conf, Path(folder))))


if __name__ == "__main__":
    main()
