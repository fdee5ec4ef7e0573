#!/bin/sh
# Runs in new namespaces, and keeps them until its input is closed. The first argument is the first three bytes of
# the network. Each other argument is a service that gets a network namespace, an address and a host name.
set -eu
prefix=$1
shift
mount -t tmpfs none /run
ip link set lo up
ip link add front type bridge
ip address add "$prefix.1/24" dev front
ip link set front up
echo "127.0.0.1 localhost" >/run/hosts
number=10
for service in "$@"; do
    number=$((number + 1))
    echo "$prefix.$number $service" >>/run/hosts
    ip netns add "$service"
    ip link add "$service" type veth peer name eth0 netns "$service"
    ip link set "$service" master front up
    nsenter "--net=/run/netns/$service" sh -ec \
        "ip link set lo up; ip address add $prefix.$number/24 dev eth0; ip link set eth0 up"
done
mount --bind /run/hosts /etc/hosts
echo ready
exec cat
