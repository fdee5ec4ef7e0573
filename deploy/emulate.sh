#!/bin/sh
# Runs a program that was built for another processor.
#
#   deploy/emulate.sh TRIPLE PROGRAM [ARGUMENT...]
#   deploy/emulate.sh --install TRIPLE                installs QEMU with apt if it is missing
#
# All of its libraries are the cross compiler's. Where some come from an installed libc6:arm64, the first thread that a
# program starts never begins.
install=
[ "$1" != --install ] || { install=1 && shift; }
triple=$1
shift
processor=${triple%%-*}
qemu=$(command -v "qemu-${processor%v7}" || command -v "qemu-${processor%v7}-static")
if [ -n "$install" ]; then
    [ -z "$qemu" ] || exit 0
    if command -v apt-get >/dev/null; then
        echo "installing qemu-user-static" >&2
        if [ "$(id -u)" = 0 ]; then sudo=; else sudo=sudo; fi
        $sudo apt-get update -qq || exit
        exec $sudo apt-get install -y -qq --no-install-recommends qemu-user-static >/dev/null
    fi
fi
if [ -z "$qemu" ]; then
    echo "cannot run a program for $processor: install qemu-user-static" >&2
    exit 1
fi
exec "$qemu" -L "/usr/$triple" -E "LD_LIBRARY_PATH=/usr/$triple/lib" "$@"
