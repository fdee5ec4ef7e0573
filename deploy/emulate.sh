#!/bin/sh
# Runs a binary built for another architecture under QEMU.
#
#   deploy/emulate.sh TRIPLE PROGRAM [ARGUMENT...]
#
# All libraries must come from the cross compiler. If some come from an installed libc6:arm64, the first spawned thread
# never starts.
triple=$1
shift
exec "qemu-${triple%%-*}" -L "/usr/$triple" -E "LD_LIBRARY_PATH=/usr/$triple/lib" "$@"
