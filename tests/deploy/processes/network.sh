#!/bin/sh
# Runs in new namespaces, and keeps them until its input is closed. Each argument is a service that gets a network
# namespace, an address in the default FRONT_SUBNET and a host name.
set -eu
mount -t tmpfs none /run
ip link set lo up
ip link add front type bridge
ip address add 172.31.83.1/24 dev front
ip link set front up
echo "127.0.0.1 localhost" >/run/hosts
number=10
for service in "$@"; do
    number=$((number + 1))
    echo "172.31.83.$number $service" >>/run/hosts
    ip netns add "$service"
    ip link add "$service" type veth peer name eth0 netns "$service"
    ip link set "$service" master front up
    nsenter "--net=/run/netns/$service" sh -ec \
        "ip link set lo up; ip address add 172.31.83.$number/24 dev eth0; ip link set eth0 up"
done
mount --bind /run/hosts /etc/hosts
echo ready
exec cat
